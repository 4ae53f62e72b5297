// The members of the cluster, above every view: who leads, who lags, and whether this page still gets news.

import * as api from "./api.js";
import { age, mark } from "./parts.js";
import { html, keyed } from "./render.js";

const LAG_MIN = 100; // entries behind the leader that are worth a word

const addressOf = (member) => (location.protocol === "https:" ? member.HTTPS : member.HTTP);

export function memberStrip(t, refresh) {
  let view = { Leader: "", Term: 0, Members: [] };
  let isKnown = false; // A token may be needed to see the members.
  let heard = Date.now(); // when this node answered last
  let isLive = false;
  let hasFailed = false;

  async function load() {
    try {
      take((await api.cluster(0)).value);
    } catch (error) {
      if (!(error instanceof api.Refusal)) throw error;
    }
  }

  /** Show what a message or an answer says. Messages do not say how far members are behind, or whether removals are held. */
  function take(news) {
    const lags = new Map(view.Members.map((member) => [member.Name, member.Lag]));
    isKnown = true;
    view = { RemovalsHeld: view.RemovalsHeld, ...news, Members: news.Members.map((member) => ({ Lag: lags.get(member.Name), ...member })) };
    refresh();
  }

  const state = (member) => (!member.Alive ? "critical" : member.Lag > LAG_MIN ? "warning" : "passing");

  function words(member) {
    if (!member.Alive) return t.failed;
    if (member.Name === view.Leader) return t.leads;
    if (member.Lag > LAG_MIN) return t.behind(member.Lag);
    return member.Role === "learner" ? t.learns : "";
  }

  const item = (member) =>
    keyed(member.Name, html`
      <li data-member=${member.Name} data-alive=${member.Alive ? "yes" : "no"}>
        ${mark(isLive || !hasFailed ? state(member) : "unknown")} <bdi>${member.Name}</bdi> <span class="soft">${words(member)}</span>
      </li>`);

  const gone = () => html`
    <p class="problem" role="alert">
      ${t.nodeGone(new Date(heard).toLocaleTimeString(t.locale), age(t, heard, Date.now()))}
      ${view.Members.filter((member) => addressOf(member) && addressOf(member) !== location.host).map(
        (member) => html`<a href=${`${location.protocol}//${addressOf(member)}${location.pathname}${location.search}`}>${t.openAt(member.Name)}</a> `,
      )}
    </p>`;

  return {
    load,
    take,
    isIncomplete: () => view.CaughtUp === false,
    removalsHeld: () => view.RemovalsHeld,
    live() {
      view.CaughtUp = true; // Otherwise the node would have rejected the stream.
      isLive = true;
      hasFailed = false;
      refresh();
    },
    lost(error) {
      if (isLive) heard = Date.now();
      isLive = false;
      hasFailed = !error.status; // an answer that refuses the stream comes from a living node
      refresh();
    },
    draw: () => html`
      <section class="members" aria-label=${t.members} data-leader=${view.Leader ?? ""} data-live=${isLive ? "yes" : "no"}>
        <ul>${view.Members.map(item)}</ul>
        <span class="soft">${isKnown && (view.Leader ? t.term(view.Term) : t.noLeader)}</span>
        ${hasFailed && gone()}
      </section>`,
  };
}

// Tracks the cluster's members and leader, and whether this UI is still connected to its node.

import * as api from "./api.js";
import { age, clock, mark } from "./components.js";
import { html, keyed } from "./render.js";

// Log entries behind the leader from which a member counts as lagging.
const LAG_MIN = 100;
// A proxy may need a moment to switch to another node.
const RECONNECT_GRACE_MS = 1500;
const COLOURS = 7;

const addressOf = (member) => (location.protocol === "https:" ? member.HTTPS : member.HTTP);
export const memberStatus = (member) => (!member.Alive ? "critical" : member.Lag > LAG_MIN ? "warning" : "passing");

export function trackMembership(t, refresh) {
  let isLive = false;
  let lostAt = null;
  const isDisconnected = () => lostAt !== null && Date.now() - lostAt > RECONNECT_GRACE_MS;

  const isStale = () => isDisconnected() || api.datacenter.isLinkDown();

  const item = (member) => keyed(member.Name, html`
    <li data-member=${member.Name} data-alive=${member.Alive ? "yes" : "no"}>
      ${mark(isStale() ? "unknown" : memberStatus(member))} <bdi>${member.Name}</bdi>
      <span class="muted">${member.Lag > LAG_MIN && member.Alive ? t.behind(member.Lag) : membership.roleOf(member)}</span>
    </li>`);

  const membership = {
    /** The latest /v1/raftreg/cluster. It has no members if the token may not see them. */
    cluster: { Leader: "", Term: 0, Members: [], Elections: [] },

    /** Whether the token may not see the members. Polling would then only fill the list of missing permissions. */
    isDenied: false,
    isDisconnected,
    /** Whether the data may be outdated, because the node or the datacenter is unreachable. */
    isStale,

    async load() {
      try {
        membership.update((await api.cluster(0)).value);
        membership.isDenied = false;
      } catch (error) {
        if (!(error instanceof api.ApiError)) throw error;
        membership.isDenied = error.isDenied;
        if (error.isDenied) membership.update({ Leader: "", Members: [], Elections: [] });
      }
    },

    /** Merge a response, or a stream message, which has fewer fields. */
    update(news) {
      const known = new Map(membership.cluster.Members.map((member) => [member.Name, member]));
      const Members = news.Members.map((member) => ({ ...known.get(member.Name), ...member }));
      membership.cluster = { ...membership.cluster, ...news, Members };
      refresh();
    },

    /** Whether a node is a failed member. This is known a few seconds before its check in the catalog fails. */
    hasFailed: (name) => membership.cluster.Members.some((member) => member.Name === name && !member.Alive),

    roleOf(member) {
      if (!member.Alive) return t.roles.down;
      if (member.Name === membership.cluster.Leader) return t.roles.leader;
      return t.roles[member.Role] ?? member.Role;
    },

    /** The CSS class that sets a node's colour. Former members are grey. */
    colourOf(name) {
      const position = membership.cluster.Members.map((member) => member.Name).sort().indexOf(name);
      return position < 0 ? "colour-none" : `colour-${position % COLOURS}`;
    },

    isIncomplete: () => membership.cluster.CaughtUp === false,

    connected() {
      // Otherwise the node would have rejected the stream.
      membership.cluster.CaughtUp = true;
      isLive = true;
      lostAt = null;
      refresh();
    },

    disconnected(error) {
      isLive = false;
      // An error response proves that the node is up, unless it comes from a proxy.
      lostAt = error.status && error.status !== 502 ? null : (lostAt ?? Date.now());
      refresh();
    },

    notice: () => isDisconnected() && html`
      <p class="notice critical" role="alert">${t.nodeUnreachable(clock(t, lostAt), age(t, lostAt, Date.now()))}
        ${membership.cluster.Members.filter((member) => addressOf(member) && addressOf(member) !== location.host).map(
          (member) => html`<a href=${`${location.protocol}//${addressOf(member)}${location.pathname}${location.search}`}>${t.openOn(member.Name)}</a>`,
        )}
      </p>`,

    draw() {
      const { Leader, Term, Members } = membership.cluster;
      return html`
        <div class="members" data-leader=${Leader ?? ""} data-live=${isLive ? "yes" : "no"}>
          ${Members.length > 0 && html`<p>${t.members} <span>${Leader ? t.term(Term) : t.noLeader}</span></p>`}
          <ul>${Members.map(item)}</ul>
        </div>`;
    },
  };
  return membership;
}

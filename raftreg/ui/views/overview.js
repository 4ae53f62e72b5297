// The home page: is anything wrong, and what changed?

import { activityFeed, timeline, withElections } from "../activity_feed.js";
import * as api from "../api.js";
import { age, badge, card, empty, emptyList, healthBar, mark, pageHeader, statusOf, viewUrl, withCode } from "../components.js";
import { failingChecks } from "../failing_checks.js";
import { HEALTHS, STATES, availableCount, countsOf, healthOf, instanceCount, severity } from "../health.js";
import { icon } from "../icons.js";
import { memberStatus } from "../membership.js";
import { html, keyed } from "../render.js";
import { serviceList } from "../service_list.js";
import { rowLink } from "../short_names.js";
import { compare } from "../tables.js";

const SERVICES_SHOWN = 10;
const EVENTS_SHOWN = 10;
// The diagnostics write to disk, so they run rarely.
const DOCTOR_INTERVAL_MS = 60_000;
const LEVELS = { error: "critical", warning: "warning", note: "unknown" };

export function overview(app) {
  const { t, membership, refresh, run } = app;
  let rows = null;
  // Undefined until loaded, and null if the token may not read it.
  let doctor;
  let diagnosedAt = Infinity;
  const list = serviceList((all) => (rows = all.sort((a, b) => severity(a) - severity(b) || compare(a.Name, b.Name))));
  const feed = activityFeed({}, undefined, 100);
  const reasons = failingChecks(refresh);
  const count = (health) => rows?.filter((row) => healthOf(row) === health).length;
  const sum = (state) => rows.reduce((total, row) => total + countsOf(row)[state], 0);

  async function diagnose() {
    diagnosedAt = Date.now();
    doctor = await api.optional(api.doctor());
  }

  /** The problems in one banner. A user who cannot see everything, or sees stale data, is never told that all is well. */
  function verdict() {
    const { Leader, Members } = membership.cluster;
    const down = Members.filter((member) => !member.Alive).length;
    const errors = doctor?.Findings.filter((finding) => finding.Level !== "note") ?? [];
    const drained = rows?.filter((row) => healthOf(row) === "maintenance" && !availableCount(row)).length;
    const problems = [
      Members.length > 0 && !Leader && ["critical", t.clusterHasNoLeader],
      count("down") > 0 && ["critical", t.servicesAre(count("down"), t.statuses.down)],
      down > 0 && ["warning", t.membersDown(down)],
      count("degraded") > 0 && ["warning", t.servicesAre(count("degraded"), t.statuses.degraded)],
      count("unverified") > 0 && ["warning", t.servicesUnverified(count("unverified"))],
      drained > 0 && ["warning", t.servicesDrained(drained)],
      errors.length > 0 && ["warning", t.findingCount(errors.length)],
      rows && sum("maintenance") > 0 && ["maintenance", t.instancesInMaintenance(sum("maintenance"))],
    ].filter(Boolean);
    const status = problems[0]?.[0] ?? "passing";
    const isComplete = rows && app.auth.seesEverything() && !membership.isStale();
    if (!isComplete && (status === "passing" || status === "maintenance")) return null;
    return html`
      <div class=${`verdict ${status}`} data-verdict=${status}><span class="verdict-icon">${icon(status)}</span>
        <p><b>${t.headlines[status]}</b> <span>${problems.map(([, text]) => text).join(" · ")}</span></p>
      </div>`;
  }

  const tile = (href, label, value, detail, bar) => html`
    <a class="card tile" href=${href}><span class="label">${label}</span><b>${value}</b><span class="muted">${detail}</span>${bar}</a>`;

  function tiles() {
    const { Leader, Term, Members, Elections } = membership.cluster;
    const members = (status) => Members.filter((member) => memberStatus(member) === status).length;
    /** The total, legend and bar for the statuses in `names`, worst first. */
    const breakdown = (names, countOf) => {
      const counts = names.map((one) => [one, countOf(one)]).filter(([, number]) => number > 0);
      const legend = counts.map(([one, number]) => html`<span class="share">${mark(one)}${t.number(number)} <span>${t.statuses[one]}</span></span>`);
      return [t.number(counts.reduce((total, [, number]) => total + number, 0)), legend, healthBar(Object.fromEntries(counts.reverse()))];
    };
    const election = Elections.at(-1);
    return html`
      <div class="tiles">
        ${rows?.length > 0 && [
          tile(viewUrl("services"), t.services, ...breakdown(HEALTHS, count)),
          tile(viewUrl("services"), t.instances, ...breakdown(STATES, sum)),
        ]}
        ${Members.length > 0 && [
          tile(viewUrl("cluster"), t.membersUp, `${Members.length - members("critical")} / ${Members.length}`, Members.map((member) => member.Name).join(" · "),
            healthBar({ passing: members("passing"), warning: members("warning"), critical: members("critical") })),
          tile(viewUrl("cluster"), t.roles.leader, Leader || "–", Leader && election ? t.electedAgo(Term, age(t, election.Time)) : t.noLeader),
        ]}
      </div>`;
  }

  const serviceItem = (row) => keyed(row.Name, html`
    <li data-service=${row.Name} data-state=${statusOf(row)} data-health=${healthOf(row)}>
      <span class="subject">${rowLink(viewUrl("service", { name: row.Name }), row.Name, list.names)}
        <span class="notes">${list.marks(t, row)}${healthOf(row) !== "healthy" && reasons.describe(t, row)}</span></span>
      <span class="muted count">${availableCount(row)} / ${instanceCount(row)}</span> ${healthBar(countsOf(row))} <span class="status">${badge(t, healthOf(row))}</span>
    </li>`);

  const finding = (one) => html`
    <li data-finding=${one.ID}>${mark(LEVELS[one.Level], t.levels[one.Level])}
      <div lang="en"><b>${one.Node && `${one.Node}: `}${withCode(one.What)}</b><p class="muted">${withCode(one.Why)}</p><p><span lang=${t.language}>${t.fix}</span> ${withCode(one.Fix)}</p></div>
    </li>`;

  function findings() {
    if (!doctor) return empty(doctor === null ? t.needsPermission("operator:read") : t.diagnosing);
    if (!doctor.Findings.length) return html`<p class="card-body">${mark("passing")} ${t.noFindings(doctor.Node)}</p>`;
    return html`<ul class="findings">${doctor.Findings.map(finding)}</ul>`;
  }

  return {
    title: t.overview,
    filters: [],
    async load() {
      await Promise.all([list.load(), feed.load()]);
      // The diagnostics take a moment, so the view does not wait for them.
      run(diagnose);
    },
    change: (changes) => (feed.add(changes), list.change(changes)),
    tick: () => Date.now() - diagnosedAt > DOCTOR_INTERVAL_MS && diagnose(),
    draw() {
      reasons.begin();
      const services = rows?.length === 0
        ? emptyList(app, t.noServices, "raftreg services register web --port 8080")
        : html`<ul class="summary">${rows?.slice(0, SERVICES_SHOWN).map(serviceItem)}</ul>`;
      return html`
        <div class="view">
          ${pageHeader(t.overview)} ${verdict()} ${tiles()}
          <div class="columns">
            <div class="stack">
              ${card(t.services, services, html`<a href=${viewUrl("services")}>${t.viewAll}</a>`)}
              ${card(t.diagnostics, findings(), html`<span class="muted">${t.checkAllNodes} <code>raftreg doctor</code></span>`)}
            </div>
            ${card(t.recentActivity, timeline(app, feed.events && withElections(feed.events, membership.cluster.Elections), EVENTS_SHOWN), html`<a href=${viewUrl("activity")}>${t.viewAll}</a>`)}
          </div>
        </div>`;
    },
  };
}

// The home page: is anything wrong, and what changed?

import { activityFeed, timeline, withElections } from "../activity_feed.js";
import * as api from "../api.js";
import { age, badge, card, empty, emptyList, healthBar, link, mark, pageHeader, statusOf, viewUrl } from "../components.js";
import { failingChecks } from "../failing_checks.js";
import { icon } from "../icons.js";
import { memberStatus } from "../membership.js";
import { html, keyed } from "../render.js";
import { availableCount, instanceCount, serviceList, severity } from "../service_list.js";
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
  const count = (status) => rows.filter((row) => statusOf(row) === status).length;
  const sum = (field) => rows.reduce((total, row) => total + row[field], 0);

  async function diagnose() {
    diagnosedAt = Date.now();
    doctor = await api.optional(api.doctor());
  }

  /** The problems in one banner. A user who cannot see everything, or sees stale data, is never told that all is well. */
  function verdict() {
    const { Leader, Members } = membership.cluster;
    const down = Members.filter((member) => !member.Alive).length;
    const errors = doctor?.Findings.filter((finding) => finding.Level !== "note") ?? [];
    const problems = [
      Members.length > 0 && !Leader && ["critical", t.clusterHasNoLeader],
      down > 0 && ["critical", t.membersDown(down)],
      rows && count("critical") > 0 && ["critical", t.servicesWith(count("critical"), t.statuses.critical)],
      rows && count("warning") > 0 && ["warning", t.servicesWith(count("warning"), t.statuses.warning)],
      errors.length > 0 && ["warning", t.findingCount(errors.length)],
    ].filter(Boolean);
    if (!problems.length && !(rows && app.auth.seesEverything() && !membership.isStale())) return null;
    const status = problems[0]?.[0] ?? "passing";
    return html`
      <div class=${`verdict ${status}`} data-verdict=${status}><span class="verdict-icon">${icon(status)}</span>
        <p><b>${problems.length ? t.needsAttention : t.allHealthy}</b> <span>${problems.map(([, text]) => text).join(" · ")}</span></p>
      </div>`;
  }

  const tile = (href, label, value, detail, bar) => html`
    <a class="card tile" href=${href}><span class="label">${label}</span><b>${value}</b><span class="muted">${detail}</span>${bar}</a>`;

  function tiles() {
    const { Leader, Term, Members, Elections } = membership.cluster;
    const members = (status) => Members.filter((member) => memberStatus(member) === status).length;
    const byStatus = (Passing, Warning, Critical) => [t.statusCounts(Passing, Warning, Critical), healthBar({ Passing, Warning, Critical })];
    const election = Elections.at(-1);
    return html`
      <div class="tiles">
        ${rows?.length > 0 && [
          tile(viewUrl("services"), t.services, t.number(rows.length), ...byStatus(count("passing"), count("warning"), count("critical"))),
          tile(viewUrl("services"), t.instances, t.number(sum("Passing") + sum("Warning") + sum("Critical")), ...byStatus(sum("Passing"), sum("Warning"), sum("Critical"))),
        ]}
        ${Members.length > 0 && [
          tile(viewUrl("cluster"), t.membersUp, `${Members.length - members("critical")} / ${Members.length}`, Members.map((member) => member.Name).join(" · "),
            healthBar({ Passing: members("passing"), Warning: members("warning"), Critical: members("critical") })),
          tile(viewUrl("cluster"), t.roles.leader, Leader || "–", Leader && election ? t.electedAgo(Term, age(t, election.Time)) : t.noLeader),
        ]}
      </div>`;
  }

  const serviceItem = (row) => keyed(row.Name, html`
    <li data-service=${row.Name} data-state=${statusOf(row)}>
      <span class="subject">${link("service", row.Name)} ${statusOf(row) !== "passing" && reasons.describe(t, row)}</span>
      <span class="muted">${availableCount(row)} / ${instanceCount(row)}</span> ${healthBar(row)} ${badge(t, statusOf(row))}
    </li>`);

  const finding = (one) => html`
    <li data-finding=${one.ID}>${mark(LEVELS[one.Level], t.levels[one.Level])}
      <div lang="en"><b>${one.Node && `${one.Node}: `}${one.What}</b><p class="muted">${one.Why}</p><p><span lang=${t.language}>${t.fix}</span> ${one.Fix}</p></div>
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

// The table of all services, by default with the failing ones first.

import { RANK, age, badge, chip, empty, emptyList, healthBar, infoNotice, mark, pageHeader, searchField, statusOf, viewUrl } from "../components.js";
import { failingChecks } from "../failing_checks.js";
import { HEALTHS, availableCount, countsOf, healthOf, instanceCount, severity } from "../health.js";
import { html } from "../render.js";
import { CATALOG_FILTERS, serviceList } from "../service_list.js";
import { rowLink } from "../short_names.js";
import { sortedRows, virtualTable } from "../tables.js";

const keyOf = (row) => row.Name;

export function services(app) {
  const { t, query, refresh, replace } = app;
  const filter = Object.fromEntries(["q", "state", "tag", "sort"].map((one) => [one, query.get(one) ?? ""]));
  const columns = [
    { id: "name", label: t.service, class: "col-name", by: keyOf },
    { id: "status", label: t.status, class: "col-status", by: severity },
    { id: "instances", label: t.instances, class: "col-instances optional", by: instanceCount },
    { id: "since", label: t.statusAge, class: "col-age optional wide-only", by: (row) => -(Date.parse(row.Since) || 0) },
    { id: "details", label: t.tagsAndChecks, class: "optional" },
  ];
  const onSort = (sort) => replace(viewUrl("services", Object.assign(filter, { sort })));
  const order = sortedRows({ id: "services", columns, keyOf, initial: [filter.sort, "status"], onSort });
  const reasons = failingChecks(refresh);
  const counts = {};
  let rows = null;
  let builtIn;
  const list = serviceList((all, own) => {
    [rows, builtIn] = [all, own];
    for (const health of HEALTHS) counts[health] = rows.filter((row) => healthOf(row) === health).length;
    arrange();
  });

  function matches(row) {
    // Links of earlier releases select by the worst check.
    if (filter.state && (filter.state in RANK ? statusOf(row) : healthOf(row)) !== filter.state) return false;
    if (filter.tag && !row.Tags.includes(filter.tag)) return false;
    const text = filter.q.toLowerCase();
    return !text || [row.Name, ...row.Tags, ...row.Nodes].some((one) => one.toLowerCase().includes(text));
  }

  // The built-in service is listed only by a search.
  const arrange = () => order.set([...(rows ?? []), ...(builtIn && filter.q ? [builtIn] : [])].filter(matches));

  function search(q) {
    filter.q = q;
    arrange();
    replace(viewUrl("services", filter));
  }

  // Only installations with a Kubernetes sync ever need the tab for unknown health.
  const hasTab = (health) => health !== "unverified" || counts[health] > 0 || filter.state === health;
  const tab = (state) => html`
    <a href=${viewUrl("services", { ...filter, state })} aria-current=${filter.state === state ? "true" : null} data-count=${state}>
      ${state && mark(state)}${state ? t.statuses[state] : t.all} <b>${t.number(state ? counts[state] : rows?.length)}</b>
    </a>`;

  const line = (row) => html`
    <tr data-service=${row.Name} data-state=${statusOf(row)} data-health=${healthOf(row)}>
      <td><div class="named">${rowLink(viewUrl("service", { name: row.Name }), row.Name, list.names)}${list.marks(t, row)}</div></td>
      <td>${badge(t, healthOf(row))}<span class="muted phone-count">${availableCount(row)} / ${instanceCount(row)}</span></td>
      <td class="optional">${healthBar(countsOf(row))} ${t.available(availableCount(row), instanceCount(row))}</td>
      <td class="optional wide-only muted">${row.Since && age(t, row.Since)}</td>
      <td class="optional">${healthOf(row) !== "healthy" && [reasons.describe(t, row), " "]}${row.Tags.slice(0, 20).map(chip)}</td>
    </tr>`;

  return {
    title: t.services,
    filters: CATALOG_FILTERS,
    load: list.load,
    change: list.change,
    draw() {
      const shown = order.get();
      reasons.begin();
      return html`
        <div class="view">
          ${pageHeader(t.services, html`<div class="tabs">${["", ...HEALTHS.filter(hasTab)].map(tab)}</div>`, searchField(t.searchServices, filter.q, search))}
          ${infoNotice(filter.tag && [t.onlyTag(filter.tag), html`<a href=${viewUrl("services", { ...filter, tag: "" })}>${t.showAll}</a>`])}
          ${infoNotice(filter.state in RANK && [t.onlyStatus(t.statuses[filter.state]), html`<a href=${viewUrl("services", { ...filter, state: "" })}>${t.showAll}</a>`])}
          <div class="card">
            ${shown.length > 0 && virtualTable("services", order.header(), shown, keyOf, line)}
            ${rows && !shown.length && (rows.length || filter.q ? empty(t.noMatches) : emptyList(app, t.noServices, "raftreg services register web --port 8080"))}
          </div>
          <p class="toast" aria-live="polite">${order.isFrozen() && t.orderFrozen}</p>
        </div>`;
    },
  };
}

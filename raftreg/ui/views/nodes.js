// The table of all nodes in the catalog, by default with the failing ones first.

import * as api from "../api.js";
import { RANK, badge, empty, emptyList, isNodeCheck, pageHeader, searchField, viewUrl, worstStatus } from "../components.js";
import { STATES, isMaintenance, stateOf } from "../health.js";
import { html } from "../render.js";
import { rowLink } from "../short_names.js";
import { sortedRows, virtualTable } from "../tables.js";

const keyOf = (node) => node.Node;

export function nodes(app) {
  const { t, query, replace, membership } = app;
  const filter = { q: query.get("q") ?? "", sort: query.get("sort") ?? "" };
  let all = null;
  let names = [];
  // By node name: the checks that are not passing.
  let failing = new Map();
  const checksOf = (node) => failing.get(node.Node) ?? [];
  // As in the node's own view, the checks of its services do not count towards its status.
  const statusOf = (node) => (membership.hasFailed(node.Node) ? "critical" : stateOf(checksOf(node).filter(isNodeCheck)));
  const failuresOf = (node) => checksOf(node).filter((check) => !check.Host && !isMaintenance(check));
  const severity = (node) => STATES.indexOf(statusOf(node)) * 3 + RANK[worstStatus(failuresOf(node))];
  const columns = [
    { id: "name", label: t.node, class: "col-name", by: keyOf },
    { id: "status", label: t.status, class: "col-status", by: severity },
    { id: "address", label: t.address, class: "optional", by: (node) => node.Address },
    { id: "failing", label: t.failingChecks, class: "optional", by: (node) => -failuresOf(node).length },
    { id: "role", label: t.raftRole, class: "optional" },
  ];
  const onSort = (sort) => replace(viewUrl("nodes", Object.assign(filter, { sort })));
  const order = sortedRows({ id: "nodes", columns, keyOf, initial: [filter.sort, "status"], onSort });
  const matches = (node) => `${node.Node}\n${node.Address}`.toLowerCase().includes(filter.q.toLowerCase());

  function search(q) {
    filter.q = q;
    order.set((all ?? []).filter(matches));
    replace(viewUrl("nodes", filter));
  }

  function line(node) {
    const status = statusOf(node);
    const member = membership.cluster.Members.find((one) => one.Name === node.Node);
    return html`
      <tr data-node=${node.Node} data-state=${status}>
        <td>${rowLink(viewUrl("node", { name: node.Node }), node.Node, names)}</td>
        <td>${badge(t, status)}</td>
        <td class="optional"><code>${node.Address}</code></td>
        <td class="optional">${failuresOf(node).length ? badge(t, worstStatus(failuresOf(node)), t.number(failuresOf(node).length)) : "–"}</td>
        <td class="optional muted">${member ? membership.roleOf(member) : "–"}</td>
      </tr>`;
  }

  async function load() {
    const [listed, ...checks] = await Promise.all([api.nodes(), api.checksWithStatus("critical"), api.checksWithStatus("warning")]);
    all = listed.value;
    names = all.map(keyOf);
    failing = new Map(all.map((node) => [node.Node, []]));
    for (const check of checks.flatMap(({ value }) => value)) failing.get(check.Node)?.push(check);
    order.set(all.filter(matches));
  }

  return {
    title: t.nodes,
    filters: [["kind", "node"], ["kind", "check"]],
    load,
    change: load,
    draw: () => html`
      <div class="view">
        ${pageHeader(t.nodes, null, searchField(t.searchNodes, filter.q, search))}
        <div class="card">
          ${order.get().length > 0 ? virtualTable("nodes", order.header(), order.get(), keyOf, line) : all && (all.length ? empty(t.noMatches) : emptyList(app, t.noMatches))}
        </div>
      </div>`,
  };
}

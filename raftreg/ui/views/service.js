// One service: its instances with their health, its traffic configuration, rollouts and recent activity.

import { activityFeed, timeline } from "../activity_feed.js";
import { auditNotice, badge, button, card, emptyList, instanceLink, link, metadata, name, pageHeader, viewUrl, worstStatus } from "../components.js";
import { STATES, availableCount, healthOf, stateOf, summarize } from "../health.js";
import { addressOf, healthStrip, instanceList, keyOf } from "../instances.js";
import { html, keyed } from "../render.js";
import { pollRollouts, rolloutBanner, runningRollouts } from "../rollouts.js";
import { CATALOG_FILTERS } from "../service_list.js";
import { sortedRows } from "../tables.js";
import { trafficCard } from "../traffic.js";

const PAGE_SIZE = 50;
const EVENTS_MAX = 1000;
const EVENTS_SHOWN = 8;
// The instance's own view has all of its metadata.
const META_MAX = 6;

export function service(app) {
  const { t, query, refresh } = app;
  const serviceName = query.get("name") ?? "";
  let rollouts = [];
  let limit = PAGE_SIZE;
  const columns = [
    { id: "instance", label: t.instance, by: (instance) => instance.Service.ID },
    { id: "status", label: t.status, by: (instance) => STATES.indexOf(stateOf(instance.Checks)) },
    { id: "address", label: t.address, by: addressOf },
    { id: "weight", label: t.weight, by: (instance) => instances.weight(instance) },
    { id: "history", label: t.recentHealth },
    { id: "actions", label: t.actions },
  ];
  const order = sortedRows({ id: "instances", columns, keyOf, initial: ["status"], onSort: refresh });
  const instances = instanceList(app, serviceName, order.set);
  const feed = activityFeed({ service: serviceName }, instances.isOwn, EVENTS_MAX);
  const traffic = trafficCard(app, serviceName, load);

  async function load() {
    [rollouts] = await Promise.all([runningRollouts({ service: serviceName }), instances.load(), traffic.load(), feed.load()]);
  }

  function rows(instance) {
    const { Service, Node } = instance;
    const protocol = instances.explanation(instance)?.Protocol;
    const meta = Object.entries(Service.Meta ?? {});
    return keyed(keyOf(instance), html`
      <tbody class="instance" data-instance=${Service.ID} data-state=${worstStatus(instance.Checks)}>
        <tr>
          <th scope="row">${instanceLink(Service.Service, Node.Node, Service.ID, { isInService: true })}</th>
          <td>${instances.status(instance)}</td>
          <td class="wrap"><code>${addressOf(instance)}</code> <span class="muted">${t.onNode}</span> ${link("node", Node.Node)}</td>
          <td><span class="muted phone-only">${t.weight}</span> ${String(instances.weight(instance))}</td>
          <td>${healthStrip(t, instance, feed.events)}</td><td><div class="actions">${instances.actions(instance)}</div></td>
        </tr>
        <tr><td colspan="6"><div class="instance-details">
          ${protocol && html`<span class="chip" data-protocol=${protocol}>${t.viaProtocol(protocol)}</span>`}
          ${Service.Tags?.map((tag) => html`<a class="chip" href=${viewUrl("services", { tag })}>${name(tag)}</a>`)}
          ${metadata(Object.fromEntries(meta.slice(0, META_MAX)))} ${meta.length > META_MAX && html`<span class="muted">${t.more(meta.length - META_MAX)}</span>`}
          ${instances.checks(instance)}
        </div></td></tr>
      </tbody>`);
  }

  const instanceTable = ({ length }) => html`
    <div class="scroll" tabindex="0" role="group" aria-label=${t.instances}>
      <table id="instances">${order.header()} ${order.get().slice(0, limit).map(rows)}</table>
      ${length > limit && html`<p class="card-body">${button("more", t.more(length - limit), () => ((limit += PAGE_SIZE), refresh()))}</p>`}
    </div>`;

  const noInstances = () => [
    emptyList(app, t.noInstances),
    instances.similar.length > 0 && html`<p class="card-body">${t.similar} ${instances.similar.map((one) => [link("service", one), " "])}</p>`,
  ];

  return {
    title: serviceName,
    // Keys are included for the fault, which is stored in one.
    filters: [...CATALOG_FILTERS, ["kind", "key"]],
    load,
    tick: pollRollouts({ service: serviceName }, () => rollouts, (polled) => (rollouts = polled)),
    change(changes) {
      feed.add(changes.filter((change) => change.Kind !== "rollout"));
      if (changes.some((change) => change.Kind === "config" || (change.Kind === "rollout" && instances.isOwn(change)))) return load();
      return instances.isAffectedBy(changes) && instances.load();
    },
    draw() {
      const { all } = instances;
      const row = all?.length > 0 && summarize(all, instances.state);
      return html`
        <div class="view">
          ${pageHeader(name(serviceName), row && [badge(t, healthOf(row)), html`<span class="muted">${t.available(availableCount(row), all.length)}</span>`])}
          ${!instances.isEnforcing && auditNotice(t, serviceName)}
          ${rollouts.map((rollout) => rolloutBanner(app, rollout, load))}
          ${all && html`<div class="card">${all.length ? instanceTable(all) : noInstances()}</div>`}
          ${all && feed.events && html`<div class="columns even">${traffic.draw(instances.fault)}
            ${card(t.recentActivity, timeline(app, feed.events, EVENTS_SHOWN, { isInService: true }), html`<a href=${viewUrl("activity", { service: serviceName })}>${t.viewAll}</a>`)}</div>`}
        </div>`;
    },
  };
}

// One instance: its checks, how it registered, its weight, its metadata and its recent changes.

import { activityFeed, timeline } from "../activity_feed.js";
import { card, empty, emptyList, instanceLabel, instanceLink, link, metadata, name, pageHeader, viewUrl } from "../components.js";
import { addressOf, eventsOf, healthStrip, instanceList } from "../instances.js";
import { html } from "../render.js";
import { CATALOG_FILTERS } from "../service_list.js";

const EVENTS_MAX = 1000;
const EVENTS_LISTED = 20;
const NAMESAKES_MAX = 20;

export function instance(app) {
  const { t, query, replace } = app;
  const [serviceName, id] = [query.get("service") ?? "", query.get("id") ?? ""];
  let node = query.get("node") ?? "";
  let current;
  // The instances of the service that have this ID, on any node.
  let namesakes = [];
  const instances = instanceList(app, serviceName, (all) => {
    namesakes = all.filter((one) => one.Service.ID === id);
    // An instance moves to another node when its member fails. With another address, it is another instance.
    const hasMoved = (one) => current && addressOf(one) === addressOf(current);
    current = namesakes.find((one) => one.Node.Node === node) ?? namesakes.find(hasMoved);
    if (current && current.Node.Node !== node) replace(viewUrl("instance", { service: serviceName, node: (node = current.Node.Node), id }));
  });
  const feed = activityFeed({ service: serviceName }, (change) => change.Kind !== "rollout" && instances.isOwn(change), EVENTS_MAX);

  function facts() {
    const { Service, Node } = current;
    const explanation = instances.explanation(current);
    const fact = (label, content) => html`<div><dt>${label}</dt><dd>${content}</dd></div>`;
    return html`
      <dl class="facts card-body">
        ${fact("ID", name(Service.ID))} ${fact(t.address, html`<code>${addressOf(current)}</code>`)} ${fact(t.node, link("node", Node.Node))}
        ${explanation && fact(t.registeredThrough, html`<span data-protocol>${explanation.Protocol ?? t.consulApi}</span>`)}
        ${fact(t.weight, [
          html`<b data-weight>${String(instances.passingWeight(current))}</b>`, html`<span class="muted">${t.warningWeight(Service.Weights.Warning)}</span>`,
          instances.weightButton(current),
        ])}
        ${Service.Tags?.length > 0 && fact(t.tags, Service.Tags.map((tag) => html`<a class="chip" href=${viewUrl("services", { tag })}>${name(tag)}</a>`))}
        ${feed.events && fact(t.recentHealth, healthStrip(t, current, feed.events))}
      </dl>`;
  }

  function details() {
    const [checks, meta] = [instances.checks(current), metadata(current.Service.Meta, "facts card-body")];
    return html`
      <div class="stack">
        ${card(t.checks, checks ? html`<div class="card-body stack">${checks}</div>` : empty(t.noChecks))}
        ${card(t.instance, facts())} ${card(t.metadata, meta || empty(t.none))}
      </div>`;
  }

  const missing = () => html`
    <div class="card">${emptyList(app, t.noSuchInstance(node))}
      ${namesakes.slice(0, NAMESAKES_MAX).map((one) => html`
        <p class="card-body">${instanceLink(serviceName, one.Node.Node, id)} <code>${addressOf(one)}</code> ${t.onNode} ${name(one.Node.Node)}</p>`)}
    </div>`;

  return {
    title: id,
    filters: CATALOG_FILTERS,
    parentUrl: viewUrl("service", { name: serviceName }),
    load: () => Promise.all([instances.load(), feed.load()]),
    change: (changes) => (feed.add(changes), instances.isAffectedBy(changes) && instances.load()),
    draw() {
      const title = [link("service", serviceName), html`<span class="separator"> / </span>`, name(instanceLabel(serviceName, id))];
      const events = eventsOf({ Service: { ID: id }, Node: { Node: node } }, feed.events);
      return html`
        <div class="view">
          ${pageHeader(title, current && instances.status(current), current && instances.actions(current))}
          ${instances.all && html`<div class="columns">${current ? details() : missing()} ${events && card(t.recentActivity, timeline(app, events, EVENTS_LISTED, { isInService: true }))}</div>`}
        </div>`;
    },
  };
}

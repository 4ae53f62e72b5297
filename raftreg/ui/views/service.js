// One service: its instances with their health, its traffic configuration, rollouts and recent activity.

import { activityFeed, timeline } from "../activity_feed.js";
import * as api from "../api.js";
import {
  BUILT_IN_CHECK, RANK, age, badge, button, card, checkItem, emptyList, hostPort, link, metadata, name, pageHeader, viewUrl, worstStatus,
} from "../components.js";
import { confirm } from "../dialogs.js";
import { html, keyed } from "../render.js";
import { pollRollouts, rolloutBanner, runningRollouts } from "../rollouts.js";
import { CATALOG_FILTERS } from "../service_list.js";
import { sortedRows } from "../tables.js";
import { trafficCard } from "../traffic.js";

const PAGE_SIZE = 50;
const STRIP_BARS = 30;
const STRIP_BAR_MS = 10_000;
const EVENTS_MAX = 1000;
const EVENTS_SHOWN = 8;

const keyOf = (instance) => `${instance.Node.Node}\0${instance.Service.ID}`;
const statusOf = (instance) => worstStatus(instance.Checks);
const addressOf = ({ Service, Node }) => hostPort(Service.Address || Node.Address, Service.Port);
const weightOf = (instance) => instance.Service.Weights?.[statusOf(instance) === "warning" ? "Warning" : "Passing"] ?? 1;

/**
 * Return an instance's worst status in each interval before `now`, oldest first, or "none" before it was registered.
 * It undoes `events`, the changes of the instance and its checks, from newest to oldest.
 */
export function healthHistory(checks, events, now, { createIndex, bars = STRIP_BARS, barMs = STRIP_BAR_MS } = {}) {
  const statuses = new Map(checks.map((check) => [check.CheckID, check.Status]));
  const current = () => [...statuses.values()].map((Status) => ({ Status }));
  const result = [];
  let next = 0;
  let exists = true;
  for (let start = now - (now % barMs); result.length < bars; start -= barMs) {
    if (!exists) {
      result.unshift("none");
      continue;
    }
    const seen = current();
    for (; next < events.length && Date.parse(events[next].Time) >= start; next++) {
      const { Kind, Action, CheckID, Was, Index } = events[next];
      if (Kind === "service") exists &&= Index !== createIndex;
      else if (Action === "delete" && CheckID.startsWith(api.MAINTENANCE)) statuses.set(CheckID, "critical");
      else if (Was) statuses.set(CheckID, Was);
      else statuses.delete(CheckID);
      seen.push(...current());
    }
    result.unshift(worstStatus(seen));
  }
  return result;
}

export function service(app) {
  const { t, auth, query, refresh, run } = app;
  const serviceName = query.get("name") ?? "";
  const isOwn = (change) => change.Service?.toLowerCase() === serviceName.toLowerCase();
  let instances = null;
  // By instance key: its entry in /v1/raftreg/explain.
  let explanations = new Map();
  let similar = [];
  let fault = null;
  let rollouts = [];
  let limit = PAGE_SIZE;
  const feed = activityFeed({ service: serviceName }, isOwn, EVENTS_MAX);
  const traffic = trafficCard(app, serviceName, load);
  const columns = [
    { id: "instance", label: t.instance, by: (instance) => instance.Service.ID },
    { id: "status", label: t.status, by: (instance) => RANK[statusOf(instance)] },
    { id: "address", label: t.address, by: addressOf },
    { id: "weight", label: t.weight, by: weightOf },
    { id: "history", label: t.recentHealth },
    { id: "actions", label: t.actions },
  ];
  const order = sortedRows({ id: "instances", columns, keyOf, initial: ["status"], onSort: refresh });

  async function loadInstances() {
    const [listed, explained] = await Promise.all([api.instances(serviceName), api.explain(serviceName)]);
    explanations = new Map((explained.value?.Instances ?? []).map((one) => [`${one.Node}\0${one.ID}`, one]));
    fault = explained.value?.Fault ?? null;
    similar = explained.text ? JSON.parse(explained.text).Similar : [];
    instances = listed.value ?? [];
    order.set(instances);
  }

  async function load() {
    [rollouts] = await Promise.all([runningRollouts({ service: serviceName }), loadInstances(), traffic.load(), feed.load()]);
  }

  /** The instance's checks with their cause and age. A passing built-in check is omitted. */
  function checksOf(instance) {
    const reasons = explanations.get(keyOf(instance))?.Reasons ?? [];
    return instance.Checks.filter((check) => check.CheckID !== BUILT_IN_CHECK || check.Status !== "passing")
      .map((check) => {
        const reason = reasons.find((one) => one.CheckID === check.CheckID);
        return { ...check, ...reason, Output: reason?.Output || check.Output };
      })
      .sort((a, b) => (RANK[a.Status] ?? 1) - (RANK[b.Status] ?? 1));
  }

  function strip({ Service, Node, Checks }) {
    const events = (feed.events ?? []).filter((event) => event.Node === Node.Node && (event.ServiceID ?? event.ID) === Service.ID);
    const bars = healthHistory(Checks, events, api.now(), { createIndex: Service.CreateIndex });
    const label = t.healthStrip(bars.filter((bar) => bar === "critical").length, bars.length);
    return html`<span class="strip" role="img" aria-label=${label} title=${label}>${bars.map((bar) => html`<i class=${bar}></i>`)}</span>`;
  }

  function actions({ Service, Node, Checks }) {
    const inMaintenance = Checks.some((check) => check.CheckID === api.MAINTENANCE + Service.ID);
    const options = { kind: "small", disabled: !auth.mayWrite("service", Service.Service) };
    const toggle = () => run(() => api.setMaintenance(Node.Node, Service.ID, !inMaintenance, t.maintenanceReason).then(loadInstances));
    const deregister = () => confirm(app, t.deregister, t.confirmDeregister(Service.ID), () => api.deregister(Node.Node, Service.ID).then(loadInstances));
    return [button("maintenance", inMaintenance ? t.endMaintenance : t.startMaintenance, toggle, options), button("deregister", t.deregister, deregister, options)];
  }

  function rows(instance) {
    const { Service, Node } = instance;
    const [status, checks] = [statusOf(instance), checksOf(instance)];
    const { Since, RemovalWaitsFor, Protocol } = explanations.get(keyOf(instance)) ?? {};
    const cause = checks[0]?.Cause ?? "api";
    return keyed(keyOf(instance), html`
      <tbody class="instance" data-instance=${Service.ID} data-state=${status}>
        <tr>
          <th scope="row">${name(Service.ID)}</th>
          <td>${badge(t, status)} <span class="muted">${Since && t.since(age(t, Since))}</span></td>
          <td><code>${addressOf(instance)}</code> <span class="muted">${t.onNode}</span> ${link("node", Node.Node)}</td>
          <td><span class="muted phone-only">${t.weight}</span> ${t.number(weightOf(instance))}</td><td>${strip(instance)}</td><td><div class="actions">${actions(instance)}</div></td>
        </tr>
        <tr><td colspan="6"><div class="instance-details">
          ${Protocol && html`<span class="chip" data-protocol=${Protocol}>${t.viaProtocol(Protocol)}</span>`}
          ${Service.Tags?.map((tag) => html`<a class="chip" href=${viewUrl("services", { tag })}>${name(tag)}</a>`)} ${metadata(Service.Meta)}
          <ul class="checks">${checks.map((check) => checkItem(t, check))}</ul>
          ${status !== "passing" && html`<p class="explanation">${t.verdicts[status]} ${t.causes[cause]}</p>`}
          ${RemovalWaitsFor && html`<p class="explanation" data-removal-waits>${t.removalWaits(RemovalWaitsFor)}</p>`}
        </div></td></tr>
      </tbody>`);
  }

  const instanceTable = () => html`
    <div class="scroll" tabindex="0" role="group" aria-label=${t.instances}>
      <table id="instances">${order.header()} ${order.get().slice(0, limit).map(rows)}</table>
      ${instances.length > limit && html`<p class="card-body">${button("more", t.more(instances.length - limit), () => ((limit += PAGE_SIZE), refresh()))}</p>`}
    </div>`;

  const noInstances = () => [
    emptyList(app, t.noInstances),
    similar.length > 0 && html`<p class="card-body">${t.similar} ${similar.map((one) => [link("service", one), " "])}</p>`,
  ];

  return {
    title: serviceName,
    // Keys are included for the fault, which is stored in one.
    filters: [...CATALOG_FILTERS, ["kind", "config"], ["kind", "rollout"], ["kind", "key"]],
    load,
    tick: pollRollouts({ service: serviceName }, () => rollouts, (polled) => (rollouts = polled)),
    change(changes) {
      feed.add(changes.filter((change) => change.Kind !== "rollout"));
      if (changes.some((change) => change.Kind === "config" || (change.Kind === "rollout" && isOwn(change)))) return load();
      const nodes = new Set(instances?.map((instance) => instance.Node.Node));
      for (const { RemovalWaitsFor } of explanations.values()) if (RemovalWaitsFor) nodes.add(RemovalWaitsFor);
      const isRelevant = (change) => (change.Service ? isOwn(change) : nodes.has(change.Node) || change.Key?.startsWith(api.FAULTS));
      return changes.some(isRelevant) && loadInstances();
    },
    draw() {
      const available = instances?.filter((instance) => statusOf(instance) !== "critical").length;
      const summary = instances?.length > 0 && [
        badge(t, worstStatus(instances.flatMap((instance) => instance.Checks))),
        html`<span class="muted">${t.available(available, instances.length)}</span>`,
      ];
      return html`
        <div class="view">
          ${pageHeader(name(serviceName), summary)}
          ${rollouts.map((rollout) => rolloutBanner(app, rollout, load))}
          ${instances && html`<div class="card">${instances.length ? instanceTable() : noInstances()}</div>`}
          ${instances && html`<div class="columns even">${traffic.draw(fault)}
            ${card(t.recentActivity, timeline(app, feed.events, EVENTS_SHOWN), html`<a href=${viewUrl("activity", { service: serviceName })}>${t.viewAll}</a>`)}</div>`}
        </div>`;
    },
  };
}

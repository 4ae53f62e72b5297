// What the views of a service and of an instance share: loading instances, their health, and the actions on them.

import * as api from "./api.js";
import { BUILT_IN_CHECK, RANK, SYNC_SERVICE, age, badge, button, checkItem, field, hostPort, worstStatus } from "./components.js";
import { conflictGuard } from "./conflicts.js";
import { confirm, openForm } from "./dialogs.js";
import { isMaintenance, isMaintenanceId, stateOf } from "./health.js";
import { html } from "./render.js";

const STRIP_BARS = 30;
const STRIP_BAR_MS = 10_000;
const WEIGHT_MAX = 65_535;

export const keyOf = (instance) => `${instance.Node.Node}\0${instance.Service.ID}`;
export const addressOf = ({ Service, Node }) => hostPort(Service.Address || Node.Address, Service.Port);
export const eventsOf = ({ Service, Node }, events) =>
  events?.filter((event) => event.Node === Node.Node && (event.ServiceID ?? event.ID) === Service.ID);

/**
 * Return an instance's worst state in each interval before `now`, oldest first, or "none" before it was registered.
 * It undoes `events`, the changes of the instance and its checks, from newest to oldest.
 */
export function healthHistory(checks, events, now, { createIndex, bars = STRIP_BARS, barMs = STRIP_BAR_MS } = {}) {
  const statuses = new Map(checks.map((check) => [check.CheckID, check.Status]));
  const current = () => [...statuses].map(([CheckID, Status]) => ({ CheckID, Status }));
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
      else if (Action === "delete" && isMaintenanceId(CheckID)) statuses.set(CheckID, "critical");
      else if (Was) statuses.set(CheckID, Was);
      else statuses.delete(CheckID);
      seen.push(...current());
    }
    result.unshift(stateOf(seen));
  }
  return result;
}

export function healthStrip(t, instance, events) {
  const bars = healthHistory(instance.Checks, eventsOf(instance, events) ?? [], api.now(), { createIndex: instance.Service.CreateIndex });
  const label = t.healthStrip(bars.filter((bar) => bar === "critical").length, bars.length);
  return html`<span class="strip" role="img" aria-label=${label} title=${label}>${bars.map((bar) => html`<i class=${bar}></i>`)}</span>`;
}

/** The instances of a service, with what /v1/raftreg/explain says about them. `onLoad(instances)` follows each load. */
export function instanceList(app, serviceName, onLoad) {
  const { t, auth, run } = app;
  let explanations = new Map();
  const options = ({ Service }) => ({ kind: "small", disabled: !auth.mayWrite("service", Service.Service) });

  const list = {
    /** Null until loaded. */
    all: null,
    fault: null,
    isEnforcing: true,
    /** Names of other services, if this one has no instances. */
    similar: [],

    async load() {
      const setInstances = ({ value }) => onLoad((list.all = value ?? []));
      // The instances can come from a copy, so they do not wait for the explanation.
      const [listed, explained] = await Promise.allSettled([api.instances(serviceName).then(setInstances), api.explain(serviceName)]);
      if (listed.reason || explained.reason) throw listed.reason ?? explained.reason;
      const { value, text } = explained.value;
      explanations = new Map((value?.Instances ?? []).map((one) => [`${one.Node}\0${one.ID}`, one]));
      list.fault = value?.Fault ?? null;
      list.isEnforcing = !value?.XDS?.NotEnforcing;
      list.similar = text ? JSON.parse(text).Similar : [];
    },

    isOwn: (change) => change.Service?.toLowerCase() === serviceName.toLowerCase(),

    isAffectedBy(changes) {
      if (changes.some((change) => change.Service === SYNC_SERVICE)) return true;
      const nodes = new Set(list.all?.map((instance) => instance.Node.Node));
      for (const { RemovalWaitsFor } of explanations.values()) if (RemovalWaitsFor) nodes.add(RemovalWaitsFor);
      return changes.some((change) => (change.Service ? list.isOwn(change) : nodes.has(change.Node) || change.Key?.startsWith(api.FAULTS)));
    },

    explanation: (instance) => explanations.get(keyOf(instance)),

    /** The weight without a warning. Only Nacos has fractions and 0. */
    passingWeight: (instance) => list.explanation(instance)?.NacosWeight ?? instance.Service.Weights?.Passing ?? 1,
    weight: (instance) => (worstStatus(instance.Checks) === "warning" ? (instance.Service.Weights?.Warning ?? 1) : list.passingWeight(instance)),

    state: (instance) => (list.explanation(instance)?.Verdict === "unknown" ? "unverified" : stateOf(instance.Checks)),

    status(instance) {
      const since = list.explanation(instance)?.Since;
      return [badge(t, list.state(instance)), " ", html`<span class="muted">${since && t.since(age(t, since))}</span>`];
    },

    /** The checks with their age, and what a failure means. A passing built-in check is omitted. */
    checks(instance) {
      const { Reasons = [], RemovalWaitsFor } = list.explanation(instance) ?? {};
      const rank = (check) => (isMaintenance(check) ? -1 : (RANK[check.Status] ?? 1));
      const checks = instance.Checks.filter((check) => check.CheckID !== BUILT_IN_CHECK || check.Status !== "passing")
        .map((check) => {
          const reason = Reasons.find((one) => one.CheckID === check.CheckID);
          return { ...check, ...reason, Output: reason?.Output || check.Output };
        })
        .sort((a, b) => rank(a) - rank(b));
      const status = worstStatus(checks);
      const caveats = Reasons.filter((one) => !one.CheckID);
      return checks.length + caveats.length > 0 && [
        html`<ul class="checks">${checks.map((check) => checkItem(t, check, stateOf([check])))}</ul>`,
        status !== "passing" && html`<p class="explanation">${t.verdicts[status]} ${t.causes[checks[0].Cause]}</p>`,
        caveats.map(({ Cause }) => html`<p class="explanation">${t.causes[Cause]}</p>`),
        RemovalWaitsFor && html`<p class="explanation" data-removal-waits>${t.removalWaits(RemovalWaitsFor)}</p>`,
      ];
    },

    actions(instance) {
      const { Service, Node, Checks } = instance;
      const inMaintenance = Checks.some((check) => check.CheckID === api.MAINTENANCE + Service.ID);
      const toggle = () => run(() => api.setMaintenance(Node.Node, Service.ID, !inMaintenance, t.maintenanceReason).then(list.load));
      const deregister = () => confirm(app, t.deregister, t.confirmDeregister(Service.ID), () => api.deregister(Node.Node, Service.ID).then(list.load));
      return [
        button("maintenance", inMaintenance ? t.endMaintenance : t.startMaintenance, toggle, options(instance)),
        button("deregister", t.deregister, deregister, options(instance)),
      ];
    },

    weightButton(instance) {
      const { Service, Node } = instance;
      function edit() {
        const values = { weight: list.passingWeight(instance) };
        const body = () => [
          field(t.weight, values, "weight", { type: "number", min: 1, max: WEIGHT_MAX, required: true }),
          html`<p class="muted">${t.weightHint} ${!list.explanation(instance)?.Protocol && t.weightUntilRegistration}</p>`,
        ];
        const read = async () => (await api.instances(serviceName)).value?.find((one) => keyOf(one) === keyOf(instance))?.Service;
        const guard = conflictGuard(t, { loaded: Service, read, describe: (one) => `${t.weight}: ${one.Weights?.Passing}`, merge: () => [t.weight] });
        const submit = (cas) => api.setWeight(Node.Node, Service.Service, Service.ID, Number(values.weight), cas).then(list.load);
        openForm(app, { title: Service.ID, body, submit, guard });
      }
      return button("weight", t.edit, edit, options(instance));
    },
  };
  return list;
}

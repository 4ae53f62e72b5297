// One service: its instances, worst first, and why each is found or not.

import * as api from "../api.js";
import { address, age, button, mark, name, problem, value, worst } from "../parts.js";
import { html, keyed } from "../render.js";

const RANK = { critical: 0, warning: 1, passing: 2 };
const SHOWN = 50; // instances drawn at first, and with each step

export function service({ t, query, refresh, run }) {
  const wanted = query.get("name") ?? "";
  let instances = null;
  let told = new Map(); // by node and id, what the node explains
  let similar = []; // names, if there is no such service
  let shown = SHOWN;
  let asked = null; // a deregistration that waits for its confirmation
  let fault = "";
  let injected = null; // what makes requests to the service slow or fail, on purpose

  const id = (instance) => `${instance.Node.Node}\0${instance.Service.ID}`;
  const stateOf = (instance) => worst(instance.Checks.map((check) => check.Status));

  const act = (work) =>
    run(async () => {
      fault = "";
      try {
        await work();
        await view.load();
      } catch (error) {
        if (!(error instanceof api.Refusal) || error.needsToken) throw error;
        fault = t.refused(error.message);
      }
    });

  const reason = (instance, check) => {
    const known = told.get(id(instance))?.Reasons.find((one) => one.CheckID === check.CheckID);
    return { ...check, ...known, Output: known?.Output || check.Output };
  };

  const ageOf = (since) => (since ? t.since(age(t, since)) : "");

  function sentence(instance) {
    const bad = instance.Checks.filter((check) => check.Status !== "passing").map((check) => reason(instance, check));
    if (!bad.length) {
      const since = told.get(id(instance))?.Since;
      return t.isIn(since ? age(t, since) : "");
    }
    bad.sort((a, b) => (RANK[a.Status] ?? 1) - (RANK[b.Status] ?? 1));
    const [first] = bad;
    const since = first.Since ? age(t, first.Since) : "";
    const back = t.back[first.Cause];
    const verdict = first.Status === "critical" ? t.isOut : t.isWarned;
    return [verdict, t.because[first.Cause ?? "api"](first.Name || first.CheckID, since, first), bad.length > 1 && t.andOthers(bad.length - 1), back].filter(Boolean).join(t.space);
  }

  const checkRow = (instance, given) => {
    const check = reason(instance, given);
    return keyed(check.CheckID, html`
      <li data-check=${check.CheckID} data-state=${check.Status}>
        ${mark(check.Status)} <b>${name(check.Name || check.CheckID)}</b> ${t.states[check.Status] ?? check.Status}
        <span class="soft">${ageOf(check.Since)}</span>
        ${check.Output && html`<pre class="output">${check.Output.trim()}</pre>`}
      </li>`);
  };

  const isMaintained = (instance) => instance.Checks.some((check) => check.CheckID === api.MAINTENANCE + instance.Service.ID);

  const line = (instance) => {
    const { Service: own, Node: node } = instance;
    const state = stateOf(instance);
    const meta = Object.entries(own.Meta ?? {});
    const host = own.Address || node.Address;
    const inMaintenance = isMaintained(instance);
    const isAsked = asked === id(instance);
    const awaited = told.get(id(instance))?.RemovalWaitsFor;
    return keyed(id(instance), html`
      <li class="instance" data-instance=${own.ID} data-state=${state}>
        <div class="head">${mark(state, t.states[state])} <h2>${name(own.ID)}</h2>
          <code>${host.includes(":") ? `[${host}]` : host}:${own.Port}</code>
          <span class="soft">${t.onNode} <a href=${address("node", { name: node.Node })}>${name(node.Node)}</a></span>
          <span class="soft">${t.weight(own.Weights?.[state === "warning" ? "Warning" : "Passing"] ?? 1)}</span>
          ${own.Tags?.map((tag) => html`<a class="tag" href=${address("", { tag })}>${name(tag)}</a>`)}
          <span class="actions">
            ${button("maintenance", inMaintenance ? t.endMaintenance : t.beginMaintenance, () => act(() => api.maintain(node.Node, own.ID, !inMaintenance, t.maintainedByPage)))}
            ${button("deregister", t.deregister, () => ((asked = id(instance)), refresh()))}
          </span></div>
        ${isAsked && html`<p class="problem" role="alert">${t.deregisterAsks}
          ${button("confirm", t.confirm, () => act(() => ((asked = null), api.deregister(node.Node, own.ID))), { isPrimary: true })}
          ${button("cancel", t.cancel, () => ((asked = null), refresh()))}</p>`}
        <p class="why">${sentence(instance)}</p>
        ${awaited && html`<p class="note" data-removal-waits>${t.removalWaits(awaited)}</p>`}
        <ul class="checks">${instance.Checks.map((check) => checkRow(instance, check))}</ul>
        ${meta.length > 0 && html`<dl class="meta">${meta.map(([key, text]) => html`<div><dt>${name(key)}</dt><dd>${value(text)}</dd></div>`)}</dl>`}
      </li>`);
  };

  const view = {
    title: wanted,
    filters: [["kind", "service"], ["kind", "check"], ["kind", "node"]],
    async load() {
      const [{ value: found }, explained] = await Promise.all([api.instances(wanted), api.explain(wanted)]);
      told = new Map((explained.value?.Instances ?? []).map((one) => [`${one.Node}\0${one.ID}`, one]));
      injected = explained.value?.Fault ?? null;
      similar = explained.text ? JSON.parse(explained.text).Similar : [];
      instances = (found ?? []).sort((a, b) => RANK[stateOf(a)] - RANK[stateOf(b)] || (a.Service.ID < b.Service.ID ? -1 : 1));
    },
    change(changes) {
      const nodes = new Set(instances?.map((instance) => instance.Node.Node));
      for (const one of told.values()) if (one.RemovalWaitsFor) nodes.add(one.RemovalWaitsFor);
      const isNews = (change) => (change.Service ? change.Service.toLowerCase() === wanted.toLowerCase() : nodes.has(change.Node));
      return changes.some(isNews) ? view.load() : undefined;
    },
    draw() {
      const isFound = instances?.filter((instance) => stateOf(instance) !== "critical").length;
      return html`
        <section>
          <div class="bar"><h1 tabindex="-1">${name(wanted)}</h1>
            <span class="amount">${instances?.length > 0 && t.instances(isFound, instances.length)}</span></div>
          ${problem(fault)}
          ${injected && Date.parse(injected.Until) > api.now() && html`<p class="note" data-fault>${t.injected(injected)}</p>`}
          ${instances?.length === 0 && html`<p class="empty">${t.noInstances} ${similar.length > 0 && t.similar}
            ${similar.map((one) => html`<a href=${address("service", { name: one })}>${name(one)}</a> `)}</p>`}
          <ul class="instances">${instances?.slice(0, shown).map(line)}</ul>
          ${instances?.length > shown && html`<p>${button("more", t.more(instances.length - shown), () => ((shown += SHOWN), refresh()))}</p>`}
        </section>`;
    },
  };
  return view;
}

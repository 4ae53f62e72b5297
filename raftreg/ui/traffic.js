// The traffic card of a service: its router, splitter and resolver entries, and its injected fault.

import * as api from "./api.js";
import { button, card, chip, clock, field } from "./components.js";
import { conflictGuard } from "./conflicts.js";
import { confirm, openForm } from "./dialogs.js";
import { displayed } from "./editor.js";
import { entryEditor } from "./entry_editor.js";
import { html } from "./render.js";

// The entry kinds in the order in which a request passes them, with the initial content of a new entry.
const TEMPLATES = {
  "service-router": { Routes: [{ Match: { HTTP: { PathPrefix: "/" } }, Destination: { NumRetries: 3 } }] },
  "service-splitter": { Splits: [{ Weight: 100 }] },
  "service-resolver": { Subsets: { v2: { Filter: "Service.Meta.version == v2" } } },
};

/** Flatten an object to "Name=value" pairs. */
const pairs = (object) =>
  Object.entries(object ?? {}).flatMap(([key, value]) => (value && typeof value === "object" ? pairs(value) : value ? [`${key}=${value}`] : []));

const contentOf = ({ Kind, Name, CreateIndex, ModifyIndex, ...content }) => content;

export function trafficCard(app, service, reload) {
  const { t, auth } = app;
  let entries = {};
  const targetOf = (to) => [to?.Service || service, to?.ServiceSubset].filter(Boolean).join(" / ");

  const summaries = {
    "service-router": ({ Routes }) =>
      Routes?.map((route) => html`<p>${route.Match ? pairs(route.Match).map(chip) : chip("*")} → <bdi>${targetOf(route.Destination)}</bdi></p>`),
    "service-splitter": ({ Splits }) => [
      html`<div class="split" aria-hidden="true">${Splits.map((split, index) => html`<i class=${`colour-${index % 7}`} style=${`flex-grow:${Number(split.Weight)}`}></i>`)}</div>`,
      Splits.map((split, index) => html`<p class=${`node-label colour-${index % 7}`}><i></i><b>${split.Weight}%</b> <bdi>${targetOf(split)}</bdi></p>`),
    ],
    "service-resolver": ({ Kind, Name, CreateIndex, ModifyIndex, Subsets, ...rest }) => [
      Object.entries(Subsets ?? {}).map(([subset, { Filter }]) => html`<p>${chip(subset)} <code>${Filter}</code></p>`),
      pairs(rest).map(chip),
    ],
  };

  const guardOf = (kind, merge) => conflictGuard(t, { loaded: entries[kind], read: async () => (await api.configEntry(kind, service)).value, merge });

  /** A new splitter offers the resolver's subsets, and leaves all traffic where it goes now. */
  function template(kind) {
    const { Subsets, DefaultSubset } = entries["service-resolver"] ?? {};
    if (kind !== "service-splitter" || !Subsets) return TEMPLATES[kind];
    const others = Object.keys(Subsets).filter((subset) => subset !== DefaultSubset);
    return { Splits: [{ Weight: 100, ServiceSubset: DefaultSubset }, ...others.map((ServiceSubset) => ({ Weight: 0, ServiceSubset }))] };
  }

  function edit(kind) {
    const input = entryEditor(app, kind, contentOf(entries[kind] ?? template(kind)), targetOf);
    const guard = guardOf(kind, (base, theirs) => input.merge(contentOf(base ?? {}), contentOf(theirs)));
    const submit = (cas) => api.saveConfigEntry({ ...input.value(), Kind: kind, Name: service }, cas).then(reload);
    openForm(app, { title: `${kind}: ${service}`, body: input.draw, submit, guard, isWide: true });
  }

  async function inject() {
    // The key of an expired fault stays until its session ends.
    const read = async () => (await api.key(api.FAULTS + service.toLowerCase())).value;
    const guard = conflictGuard(t, { loaded: await read(), read, describe: displayed });
    const values = { delay: "", abort: "", percent: 100, minutes: 5 };
    const body = () => [
      field(t.faultDelay, values, "delay", { type: "number", min: 1, max: 3_600_000 }),
      field(t.faultAbort, values, "abort", { type: "number", min: 200, max: 599 }),
      field(t.faultPercent, values, "percent", { type: "number", min: 1, max: 100, required: true }),
      field(t.faultMinutes, values, "minutes", { type: "number", min: 1, max: 60, required: true }),
    ];
    async function submit(_, previous) {
      if (!values.delay && !values.abort) throw new api.ApiError(400, t.faultNeedsEffect);
      const fault = { Delay: values.delay && `${Number(values.delay)}ms`, Abort: Number(values.abort), Percent: Number(values.percent) };
      await api.injectFault(service, fault, values.minutes * 60, previous);
      await reload();
    }
    openForm(app, { title: t.injectFault, body, submit, guard, label: t.inject });
  }

  const section = (id, title, content, actions) => html`
    <li data-traffic=${id}><div class="section-header"><h3>${title}</h3><div class="actions">${actions}</div></div>${content || html`<p class="muted">${auth.seesEverything() ? t.none : t.nothingVisible}</p>`}</li>`;

  function entrySection(kind) {
    const options = { kind: "small", disabled: !auth.mayWrite("service", service) };
    const remove = () => confirm(app, t.delete, t.confirmDelete(`${kind} ${service}`), (cas) => api.deleteConfigEntry(kind, service, cas).then(reload), guardOf(kind));
    const entry = entries[kind];
    return section(kind, t.entryKinds[kind], entry && summaries[kind](entry), [
      button("edit", entry ? t.edit : t.add, () => edit(kind), options),
      entry && button("delete", t.delete, remove, options),
    ]);
  }

  function faultSection(fault) {
    const options = { kind: "small", disabled: !auth.mayWrite("key", api.FAULTS + service.toLowerCase()) };
    const isActive = fault && Date.parse(fault.Until) > api.now();
    return section("fault", t.faultInjection, isActive && html`<p class="text-critical" data-fault>${t.fault(fault, clock(t, fault.Until))}</p>`,
      isActive ? button("clear", t.clear, () => app.run(() => api.clearFault(service).then(reload)), options) : button("inject", t.add, () => app.run(inject), options));
  }

  return {
    async load() {
      const read = async (kind) => [kind, await api.optional(api.configEntry(kind, service))];
      entries = Object.fromEntries(await Promise.all(Object.keys(TEMPLATES).map(read)));
    },
    draw: (fault) => card(t.traffic, html`<ul class="sections"><li class="muted">${t.trafficCallers}</li>${Object.keys(TEMPLATES).map(entrySection)} ${faultSection(fault)}</ul>`),
  };
}

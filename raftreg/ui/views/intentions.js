// Intentions: which service may call which.

import * as api from "../api.js";
import { auditNotice, badge, button, empty, emptyList, field, infoNotice, name, pageHeader, searchField } from "../components.js";
import { conflictGuard, mergeFields, recordText } from "../conflicts.js";
import { confirm, openForm } from "../dialogs.js";
import { html, keyed } from "../render.js";
import { stackingTable } from "../tables.js";

const PAGE_SIZE = 100;
const MESH_DISABLED = "Connect must be enabled";
// Enabling the mesh does not appear in the event stream.
const POLL_MS = 5000;

const labelOf = (rule) => `${rule.SourceName} → ${rule.DestinationName}`;
const valuesOf = (rule) => ({ Action: rule?.Action ?? "allow", Description: rule?.Description ?? "" });

export function intentions(app) {
  const { t, auth, query, refresh } = app;
  let rules = null;
  let audited = [];
  let disabledAt = null;
  let text = query.get("q") ?? "";
  let limit = PAGE_SIZE;

  async function load() {
    try {
      rules = (await api.intentions()).value;
      audited = (await api.auditedDestinations()).value;
      disabledAt = null;
    } catch (error) {
      if (!error.message.startsWith(MESH_DISABLED)) throw error;
      rules = null;
      disabledAt = Date.now();
    }
  }

  const guardOf = (rule, merge) =>
    conflictGuard(t, { loaded: rule, read: async () => (await api.intention(rule)).value, describe: (one) => recordText(valuesOf(one)), merge });

  function edit(rule) {
    const values = valuesOf(rule);
    const guard = rule && guardOf(rule, (base, theirs) => mergeFields(values, valuesOf(base), valuesOf(theirs)));
    const choice = (action) => html`
      <label><input type="radio" name="Action" value=${action} .checked=${values.Action === action} .oninput=${() => (values.Action = action)}> ${t.intentionActions[action]}</label>`;
    const body = () => [
      !rule && ["SourceName", "DestinationName"].map((id, column) => field(t.intentionColumns[column], values, id, { placeholder: t.nameOrWildcard, required: true })),
      html`<fieldset><legend>${t.intentionColumns[2]}</legend>${["allow", "deny"].map(choice)}</fieldset>`,
      field(t.description, values, "Description"),
    ];
    // Creating fails if the intention exists, so that it cannot replace a deny rule by accident.
    const submit = (cas) => (rule ? api.saveIntention(rule, values, cas) : api.createIntention(values)).then(load);
    openForm(app, { title: rule ? labelOf(rule) : t.newIntention, body, submit, guard });
  }

  function row(rule) {
    const options = { kind: "small", disabled: !auth.mayWrite("intention", rule.DestinationName) };
    const remove = () => confirm(app, t.delete, t.confirmDelete(labelOf(rule)), (cas) => api.deleteIntention(rule, cas).then(load), guardOf(rule));
    return keyed(labelOf(rule), html`
      <tr data-intention=${labelOf(rule)}>
        <td class="wrap">${name(rule.SourceName)}</td><td class="wrap">${name(rule.DestinationName)}</td>
        <td>${badge(t, rule.Action === "allow" ? "passing" : "critical", t.intentionActions[rule.Action])}</td>
        <td>${t.number(rule.Precedence)}</td><td class="wrap"><bdi>${rule.Description}</bdi></td>
        <td><div class="actions">${button("edit", t.edit, () => edit(rule), options)} ${button("delete", t.delete, remove, options)}</div></td>
      </tr>`);
  }

  function content() {
    if (disabledAt) return emptyList(app, t.meshDisabled, "raftreg mesh enable");
    if (!rules) return null;
    const matching = rules.filter((rule) => `${labelOf(rule)}\n${rule.Description}`.toLowerCase().includes(text.toLowerCase()));
    if (!matching.length) return text ? empty(t.noMatches) : emptyList(app, t.noIntentions, "raftreg intention allow web db");
    return [
      stackingTable(t.intentions, t.intentionColumns, matching.slice(0, limit).map(row)),
      matching.length > limit && html`<p class="card-body">${button("more", t.more(matching.length - limit), () => ((limit += PAGE_SIZE), refresh()))}</p>`,
    ];
  }

  const toolbar = () => [
    searchField(t.search, text, (typed) => ((text = typed), refresh())),
    button("new", t.newIntention, () => edit(null), { kind: "primary", disabled: auth.needsToken() }),
  ];

  return {
    title: t.intentions,
    // The mode is part of a configuration entry.
    filters: [["kind", "intention"], ["kind", "config"]],
    load,
    change: load,
    tick: () => disabledAt && Date.now() - disabledAt > POLL_MS && ((disabledAt = Date.now()), load()),
    draw: () => html`
      <div class="view">
        ${pageHeader(t.intentions, null, rules && toolbar())}
        ${infoNotice(rules?.length && t.intentionOrder)}
        ${audited.map((entry) => auditNotice(t, entry.Name))}
        <div class="card">${content()}</div>
      </div>`,
  };
}

// Access control: tokens, policies, roles, and the permissions that recent requests lacked.

import * as api from "../api.js";
import { age, badge, button, chip, dateTime, empty, field, infoNotice, name, pageHeader, searchField, viewUrl } from "../components.js";
import { conflictGuard, mergeFields, mergeLists, recordText } from "../conflicts.js";
import { confirm, modal, openForm } from "../dialogs.js";
import { editor } from "../editor.js";
import { html, keyed } from "../render.js";
import { compare, stackingTable } from "../tables.js";
import { inHours } from "../text.js";

const KINDS = { tokens: "token", policies: "policy", roles: "role" };
const TABS = [...Object.keys(KINDS), "missing"];
const PAGE_SIZE = 100;
// ACL changes do not appear in the event stream.
const POLL_MS = 10_000;
// The anonymous token and the built-in policies, which cannot be deleted.
const BUILT_IN = /^0{8}-0{4}-0{4}-0{4}-0{11}[12]$/;
const NEW_RULES = 'service_prefix "" {\n  policy = "read"\n}\n';

const wordsOf = (text) => [...new Set(text.split(/[\s,]+/).filter(Boolean))];

/** Format the identities of a token or role for its form. */
const identityTexts = ({ ServiceIdentities, NodeIdentities }) => ({
  services: [...new Set(ServiceIdentities?.map((one) => one.ServiceName))].join(", "),
  nodes: (NodeIdentities ?? []).map((one) => `${one.NodeName}:${one.Datacenter}`).join(", "),
});

/** The reverse of `identityTexts`. A service identity that `record` already has stays limited to its datacenters. */
const parseIdentities = ({ services, nodes }, record) => ({
  ServiceIdentities: wordsOf(services).flatMap((ServiceName) => {
    const existing = record.ServiceIdentities?.filter((one) => one.ServiceName === ServiceName);
    return existing?.length ? existing : [{ ServiceName }];
  }),
  NodeIdentities: wordsOf(nodes).map((word) => {
    const [NodeName, ...datacenter] = word.split(":");
    return { NodeName, Datacenter: datacenter.join(":") || api.datacenter.name };
  }),
});

const LINK_LISTS = ["Policies", "Roles"];

/** Bring a concurrent change into a form. Grants are merged one by one, so that adding one does not restore a revoked one. */
function mergeRecord(values, identities, base, { SecretID, Hash, ...theirs }) {
  const contested = mergeFields(values, base, { ...theirs, ...Object.fromEntries(LINK_LISTS.map((list) => [list, base[list]])) });
  for (const list of LINK_LISTS.filter((one) => base[one] || theirs[one])) {
    const ids = (record) => (record[list] ?? []).map((link) => link.ID);
    values[list] = mergeLists(ids(values), ids(base), ids(theirs)).map((ID) => ({ ID }));
  }
  for (const list of Object.keys(identities)) {
    const words = (record) => wordsOf(identityTexts(record)[list]);
    identities[list] = mergeLists(wordsOf(identities[list]), words(base), words(theirs)).join(", ");
  }
  return contested;
}

const describe = (record) => recordText({ ...record, Policies: record.Policies?.map((link) => link.Name), Roles: record.Roles?.map((link) => link.Name) });

/** Copy the text of an element. The clipboard API exists only with HTTPS and on localhost. */
async function copyText(element) {
  window.getSelection().selectAllChildren(element);
  return navigator.clipboard?.writeText(element.textContent).then(() => true, () => document.execCommand("copy")) ?? document.execCommand("copy");
}

const idOf = (record) => record.AccessorID ?? record.ID;
const labelOf = (record) => record.Name || record.Description || idOf(record);

export function access(app) {
  const { t, auth, query, refresh, run } = app;
  const tab = TABS.includes(query.get("tab")) ? query.get("tab") : "tokens";
  const kind = KINDS[tab];
  let linkedId = query.get("id");
  let records = null;
  let loadedAt = Infinity;
  let text = "";
  let limit = PAGE_SIZE;

  async function load() {
    if ((await api.aclSummary()).value.Mode === "off") return;
    const { value } = await (kind ? api.aclList(tab) : api.missingPermissions());
    records = kind ? value.sort((a, b) => compare(labelOf(a), labelOf(b))) : value;
    loadedAt = Date.now();
    const linked = kind && records.find((record) => idOf(record) === linkedId);
    linkedId = null;
    if (linked) await edit(linked);
  }

  /** Checkboxes that edit a list of links, such as the `Policies` of a token. */
  function picker(label, choices, values, list) {
    const toggle = (ID, isOn) => (values[list] = [...(values[list] ?? []).filter((one) => one.ID !== ID), ...(isOn ? [{ ID }] : [])]);
    const choice = ({ ID, Name }) => html`
      <label><input type="checkbox" .checked=${Boolean(values[list]?.some((one) => one.ID === ID))} .onchange=${(event) => toggle(ID, event.target.checked)}> ${name(Name)}</label>`;
    return choices.length > 0 && html`<fieldset><legend>${label}</legend>${choices.map(choice)}</fieldset>`;
  }

  /** Return the complete record, or null if it was deleted. */
  async function read(id) {
    try {
      return (await api.aclRead(kind, id)).value ?? null;
    } catch (error) {
      if (!error.isDenied) throw error;
      // A missing record and an invalid token both get 403. With an invalid token, listing fails too.
      await api.aclList(tab);
      return null;
    }
  }

  async function remove(record) {
    const id = idOf(record);
    const guard = conflictGuard(t, { loaded: await read(id), read: () => read(id), describe });
    confirm(app, t.delete, t.confirmDelete(labelOf(record)), (cas) => api.aclDelete(kind, id, cas).then(load), guard);
  }

  async function edit(record) {
    const id = record && idOf(record);
    const loaded = record && ((await read(id)) ?? record);
    // Fields that the form does not show, such as templated policies, are sent back unchanged.
    const { SecretID, Hash, ...values } = loaded ?? (kind === "policy" ? { Rules: NEW_RULES } : {});
    const [policies, roles] = await Promise.all(["policies", "roles"].map((plural) => api.optional(api.aclList(plural), [])));
    const identities = identityTexts(values);
    const oninput = (typed) => ((values.Rules = typed), refresh());
    const body = () => [
      kind !== "token" && field(t.name, values, "Name", { required: true }),
      field(t.description, values, "Description"),
      kind === "token" && !record && field(t.expiresAfter, values, "ExpirationTTL", { placeholder: "12h, 30d" }),
      kind !== "policy" && [
        field(t.serviceIdentities, identities, "services", { placeholder: "web, api" }),
        field(t.nodeIdentities, identities, "nodes", { placeholder: `host-1, host-2:${api.datacenter.name}` }),
        html`<p class="muted">${t.identitiesHint}</p>`,
      ],
      kind === "policy" ? html`<div class="field">${t.rules}${editor({ label: t.rules, text: values.Rules, format: "toml", oninput })}</div>`
        : picker(t.accessTabs.policies, policies, values, "Policies"),
      kind === "token" && picker(t.accessTabs.roles, roles, values, "Roles"),
    ];
    async function submit(cas) {
      const ExpirationTTL = inHours(values.ExpirationTTL ?? "") || undefined;
      const { value } = await api.aclSave(kind, id, { ...values, ...(kind !== "policy" && parseIdentities(identities, values)), ExpirationTTL }, cas);
      if (kind === "token" && !record) showSecret(value.SecretID);
      await load();
    }
    const merge = (base, theirs) => mergeRecord(values, identities, base, theirs);
    const guard = loaded && conflictGuard(t, { loaded, read: () => read(id), describe, merge });
    openForm(app, { title: record ? labelOf(record) : t.newRecord[kind], body, submit, guard, isWide: kind === "policy", isAllowed: () => auth.mayWrite("acl") });
  }

  function showSecret(secret) {
    let result = "";
    const copy = async () => {
      result = (await copyText(document.querySelector("[data-secret]"))) ? t.copied : t.notCopied;
      refresh();
    };
    app.open((close) => modal(t.tokenCreated, html`
      <div><p>${t.secretShownOnce}</p><code class="command" data-secret>${secret}</code>
        <div class="actions"><span role="status">${result}</span>${button("copy", t.copy, copy, { kind: "primary" })}${button("close", t.close, close)}</div></div>`, close));
  }

  function actions(record) {
    const isDenied = !auth.mayWrite("acl");
    const isProtected = BUILT_IN.test(idOf(record)) || idOf(record) === auth.identity?.AccessorID;
    return html`<div class="actions">${button("edit", isDenied ? t.view : t.edit, () => run(() => edit(record)), { kind: "small" })}
      ${button("delete", t.delete, () => run(() => remove(record)), { kind: "small", disabled: isDenied || isProtected })}</div>`;
  }

  const grants = (record) => [
    ...[...(record.Policies ?? []), ...(record.Roles ?? [])].map((one) => one.Name),
    ...(record.ServiceIdentities ?? []).map((one) => `service:${one.ServiceName}`),
    ...(record.NodeIdentities ?? []).map((one) => `node:${one.NodeName}`),
    ...(record.TemplatedPolicies ?? []).map((one) => one.TemplateName),
  ].map(chip);

  const code = (content) => html`<code>${content}</code>`;
  const cells = {
    tokens: (one) => [name(one.Description || "–"), code(one.AccessorID), grants(one), dateTime(t, one.ExpirationTime) || t.never, actions(one)],
    policies: (one) => [name(one.Name), html`<bdi>${one.Description}</bdi>`, code(one.ID), actions(one)],
    roles: (one) => [name(one.Name), html`<bdi>${one.Description}</bdi>`, grants(one), actions(one)],
    missing: (one) => [name(one.Who), code([one.Needs].flat().join(", ")), t.number(one.Count), t.ago(age(t, one.Last))],
  }[tab];
  const row = (record, position) =>
    keyed(kind ? idOf(record) : position, html`<tr data-record=${kind && labelOf(record)}>${cells(record).map((cell) => html`<td class="wrap">${cell}</td>`)}</tr>`);

  function content() {
    if (auth.mode === "off") return empty(t.aclsOffHint, "raftreg acl bootstrap");
    if (!records) return null;
    const matches = (record) => [record.Name, record.Description, idOf(record), record.Who, record.Needs].join("\n").toLowerCase().includes(text.toLowerCase());
    const shown = records.filter(matches);
    if (!shown.length) return empty(text ? t.noMatches : t.noRecords);
    return [
      stackingTable(t.accessTabs[tab], t.accessColumns[tab], shown.slice(0, limit).map(row)),
      shown.length > limit && html`<p class="card-body">${button("more", t.more(shown.length - limit), () => ((limit += PAGE_SIZE), refresh()))}</p>`,
    ];
  }

  function toolbar() {
    const disabled = !auth.mayWrite("acl");
    return [
      searchField(t.search, text, (typed) => ((text = typed), refresh())),
      kind ? button("new", t.newRecord[kind], () => run(() => edit(null)), { kind: "primary", disabled })
        : button("clear", t.clear, () => run(() => api.clearMissingPermissions().then(load)), { disabled }),
    ];
  }

  const tabs = () => html`
    <div class="tabs">${TABS.map((one) => html`<a href=${viewUrl("access", { tab: one })} aria-current=${one === tab ? "true" : null}>${t.accessTabs[one]}</a>`)}</div>`;

  return {
    title: t.access,
    filters: [["kind", "config"]],
    load,
    change() {},
    tick: () => Date.now() - loadedAt > POLL_MS && ((loadedAt = Date.now()), load()),
    draw() {
      const isEnabled = auth.mode === "allow" || auth.mode === "deny";
      return html`
        <div class="view">
          ${pageHeader(t.access, isEnabled && badge(t, auth.mode === "deny" ? "passing" : "warning", t.aclModes[auth.mode]))}
          ${isEnabled && html`<div class="page-header">${tabs()}<div class="actions">${toolbar()}</div></div>`}
          ${infoNotice(records && tab === "missing" && t.missingHint)}
          <div class="card">${content()}</div>
        </div>`;
    },
  };
}

// The folders and keys with a prefix, and the actions on a whole folder.

import * as api from "../api.js";
import { button, chip, empty, emptyList, field, infoNotice, name, pageHeader, searchField, viewUrl } from "../components.js";
import { conflictGuard } from "../conflicts.js";
import { confirm, openForm } from "../dialogs.js";
import { displayed } from "../editor.js";
import { UNDO_MAX, exportText, parseExport, removeAll, restoreAll, storeAll } from "../folder.js";
import { icon } from "../icons.js";
import { html } from "../render.js";
import { rowLink } from "../short_names.js";
import { virtualTable } from "../tables.js";

/** Return the rule with the longest prefix of a key, or null. */
export async function ruleFor(key) {
  const rules = await api.optional(api.rules(), []);
  return rules.filter((rule) => key.startsWith(rule.Prefix)).sort((a, b) => b.Prefix.length - a.Prefix.length)[0] ?? null;
}

export function breadcrumbs(t, path) {
  if (!path) return t.keys;
  const parts = path.replace(/\/$/, "").split("/");
  const parent = (part, index) => html`<a href=${viewUrl("keys", { under: `${parts.slice(0, index + 1).join("/")}/` })}>${name(part)}</a>`;
  const steps = [html`<a href=${viewUrl("keys")}>${t.keys}</a>`, ...parts.slice(0, -1).map(parent)];
  return [steps.map((step) => [step, html`<span class="separator"> / </span>`]), name(parts.at(-1))];
}

export function keys(app) {
  const { t, auth, query, replace, run, go } = app;
  const prefix = query.get("under") ?? "";
  let text = query.get("q") ?? "";
  let names = null;
  // All keys with the prefix, loaded only for a search.
  let allKeys = null;
  let labels = [];
  let rule = null;
  let message = null;

  async function load() {
    [names, rule] = await Promise.all([api.keys(prefix).then(({ value }) => value ?? []), ruleFor(prefix)]);
    allKeys = text ? ((await api.keys(prefix, true)).value ?? []) : null;
    labels = (allKeys ?? names).map(labelOf);
  }

  function search(typed) {
    text = typed;
    replace(viewUrl("keys", { under: prefix, q: text }));
    if (text && !allKeys) run(load);
  }

  function create() {
    const values = { name: prefix };
    async function submit() {
      const permission = `key:write:${values.name}`;
      if (!(await api.allowed([permission])).value[permission]) throw new api.ApiError(403, t.mayNotWrite(values.name));
      go(viewUrl("key", { ...values, create: "true" }));
    }
    openForm(app, { title: t.newKey, body: () => field(t.name, values, "name", { required: true }), submit, label: t.create });
  }

  async function removeFolder() {
    const entries = (await api.tree(prefix)).value ?? [];
    const skipped = (count) => count > 0 && ` ${t.skippedKeys(count)}`;
    const question = [t.confirmDeleteFolder(entries.length, prefix), entries.length > UNDO_MAX && ` ${t.noUndo(UNDO_MAX)}`];
    confirm(app, t.delete, question, async () => {
      const removed = await removeAll(entries);
      const undo = async () => {
        const count = await restoreAll(removed);
        message = [t.restoredKeys(count), skipped(removed.length - count)];
      };
      const canUndo = removed.length > 0 && removed.length <= UNDO_MAX;
      message = [t.deletedKeys(removed.length), skipped(entries.length - removed.length), canUndo && button("undo", t.undo, () => run(undo), { kind: "small" })];
      await load();
    });
  }

  async function exportFolder() {
    const blob = new Blob([exportText((await api.tree(prefix)).value ?? [])], { type: "application/json" });
    const download = `${prefix.replace(/\/$/, "").replaceAll("/", "-") || "keys"}.json`;
    const anchor = Object.assign(document.createElement("a"), { href: URL.createObjectURL(blob), download });
    anchor.click();
    URL.revokeObjectURL(anchor.href);
  }

  async function importFile() {
    let file;
    let total = 0;
    // The entries of the file that are not stored yet, by key.
    let pending = new Map();
    const read = async () => (await api.tree(prefix)).value ?? [];
    const describe = (stored) => stored.filter((entry) => pending.has(entry.Key)).map((entry) => `${entry.Key} (#${entry.ModifyIndex})\n${displayed(entry)}`).join("\n");
    const folderGuard = conflictGuard(t, { loaded: await read(), read, describe });
    const body = () => [
      html`<p>${t.importHint}</p>`,
      html`<label class="field">${t.file}<input type="file" name="file" required .onchange=${(event) => ([file] = event.target.files)}></label>`,
    ];
    async function readFile() {
      const entries = parseExport(await file.text());
      if (!entries) throw new api.ApiError(400, t.invalidExport);
      const outside = entries.find((entry) => !entry.Key.startsWith(prefix));
      if (outside) throw new api.ApiError(400, t.outsideFolder(outside.Key, prefix));
      pending = new Map(entries.map((entry) => [entry.Key, entry]));
      total = pending.size;
    }
    const submit = (_, stored) => storeAll([...pending.values()], stored, (batch) => {
      for (const entry of batch) pending.delete(entry.Key);
      message = t.importedKeys(total - pending.size, total);
    });
    // The file is read first, because only its keys can conflict.
    const guard = { ...folderGuard, save: (write) => readFile().then(() => folderGuard.save(write)) };
    openForm(app, { title: t.import, body, submit, guard, label: t.import });
  }

  function enableHistory() {
    const values = { versions: 10 };
    const body = () => [html`<p>${t.historyHint}</p>`, field(t.versionsToKeep, values, "versions", { type: "number", min: 1, max: 100, required: true })];
    async function submit(cas, current) {
      // The new rule takes precedence over an inherited one, so it must keep that rule's validation.
      const validation = { Format: current?.Format || undefined, Schema: current?.Schema ?? undefined };
      const isInherited = Boolean(cas) && current.Prefix !== prefix;
      await api.saveRule(prefix, { ...validation, History: Number(values.versions) }, isInherited ? 0 : cas);
      await load();
    }
    const guard = conflictGuard(t, { loaded: rule, read: () => ruleFor(prefix) });
    openForm(app, { title: t.enableHistory, body, submit, guard, label: t.enableHistory });
  }

  const labelOf = (key) => (key === prefix ? key : key.slice(prefix.length));

  function line(key) {
    const isFolder = !text && key.endsWith("/") && key !== prefix;
    const href = isFolder ? viewUrl("keys", { under: key }) : viewUrl("key", { name: key });
    return html`
      <tr data-key=${key}>
        <td>${rowLink(href, labelOf(key), labels, icon(isFolder ? "folder" : "file"))}</td>
        <td class="muted">${isFolder ? t.folder : t.key}</td>
      </tr>`;
  }

  function toolbar() {
    // The token may be allowed to write a prefix below this one, which is not listed until it has a key.
    const disabled = !auth.mode;
    return [
      searchField(t.searchKeys, text, search),
      button("changes", t.changes, () => go(viewUrl("changes", { under: prefix }))),
      !rule?.History && button("history", t.enableHistory, enableHistory, { disabled: !auth.mayWrite("operator") }),
      button("import", t.import, () => run(importFile), { disabled }),
      button("export", t.export, () => run(exportFolder), { disabled: !names?.length }),
      prefix && button("delete", t.delete, () => run(removeFolder), { disabled: !auth.mayWrite("key", prefix) || !names?.length }),
      button("new", t.newKey, create, { kind: "primary", disabled }),
    ];
  }

  /** The row under which a key is listed: its own, or that of its subfolder. */
  const rowOf = (key) => key.slice(0, key.indexOf("/", prefix.length) + 1 || undefined);

  return {
    title: prefix || t.keys,
    filters: [["kind", "key"], ...(prefix ? [["under", prefix]] : [])],
    load,
    change(changes) {
      const listed = new Set(text ? allKeys : names);
      const altersList = (change) => change.Under !== undefined || change.Action === "delete" || !listed.has(text ? change.Key : rowOf(change.Key));
      if (!text) allKeys = null;
      return changes.some(altersList) && load();
    },
    draw() {
      const shown = text && allKeys ? allKeys.filter((key) => key.slice(prefix.length).toLowerCase().includes(text.toLowerCase())) : names;
      return html`
        <div class="view">
          ${pageHeader(breadcrumbs(t, prefix), rule && [rule.History > 0 && chip(t.keepsVersions(rule.History)), rule.Format && chip(rule.Format)], toolbar())}
          ${infoNotice(message)}
          <div class="card">
            ${shown?.length > 0 && virtualTable("keys", html`<thead><tr><th scope="col">${t.name}</th><th scope="col" class="col-type">${t.type}</th></tr></thead>`, shown, (key) => key, line)}
            ${shown?.length === 0 && (text ? empty(t.noMatches) : emptyList(app, t.noKeys, "raftreg kv put app/greeting hello"))}
          </div>
        </div>`;
    },
  };
}

// One key: its value, an editor, and its versions. Saving never overwrites a change that the user has not seen.

import { activityFeed, timeline } from "../activity_feed.js";
import * as api from "../api.js";
import { age, button, card, chip, dateTime, emptyList, errorNotice, errorText, field, infoNotice, pageHeader, viewUrl, withCode } from "../components.js";
import { conflictGuard } from "../conflicts.js";
import { confirm, openForm } from "../dialogs.js";
import { diffView, displayed, editor, textOf } from "../editor.js";
import { html, keyed } from "../render.js";
import { pollRollouts, rolloutBanner, runningRollouts } from "../rollouts.js";
import { formatOf, syntaxError } from "../syntax.js";
import { hasHiddenCharacters } from "../text.js";
import { breadcrumbs, ruleFor } from "./keys.js";

const EVENTS_SHOWN = 8;

// A <textarea> normalizes line endings to LF. A value that used CR LF throughout gets it back when it is saved.
const usesCrLf = (text) => /\r\n/.test(text) && !/(^|[^\r])\n|\r(?!\n)/.test(text);
const losesLineEndings = (text) => text.includes("\r") && !usesCrLf(text);
const withLf = (text) => text.replace(/\r\n?/g, "\n");

export function key(app) {
  const { t, auth, query, refresh, run } = app;
  const keyName = query.get("name") ?? "";
  // The entry when editing began. Undefined until loaded, and null if the key does not exist.
  let entry;
  // Its value, or null if that is binary.
  let text = "";
  // "read", "edit" or "review".
  let mode = "read";
  let isCreating = query.has("create");
  let draft = "";
  const input = { reason: "" };
  let isOutdated = false;
  // After a conflict: the value that someone else saved.
  let theirs = null;
  let beforeConflict = "";
  let rejection = "";
  let holder = null;
  let undo = null;
  let message = "";
  let rule = null;
  let versions = [];
  let selectedIndex = null;
  let rollouts = [];
  const feed = activityFeed({ key: keyName }, (change) => change.Key === keyName, EVENTS_SHOWN);

  const newValue = () => (usesCrLf(text ?? "") ? draft.replaceAll("\n", "\r\n") : draft);
  const isChanged = () => mode !== "read" && draft !== withLf(text ?? "");
  const format = () => (rule?.Format !== "auto" && rule?.Format) || (mode !== "read" && formatOf(keyName, draft)) || formatOf(keyName, text ?? "");

  async function setEntry(loaded) {
    entry = loaded ?? null;
    text = entry ? textOf(api.bytesOf(entry.Value)) : "";
    isOutdated = false;
    holder = entry?.Session ? ((await api.session(entry.Session)).value?.[0] ?? { ID: entry.Session }) : null;
  }

  async function load() {
    const [{ value }, ownRule] = await Promise.all([api.key(keyName), ruleFor(keyName)]);
    rule = ownRule;
    if (mode === "read") await setEntry(value);
    else isOutdated = (value?.ModifyIndex ?? 0) !== (entry?.ModifyIndex ?? 0);
    if (isCreating) {
      isCreating = false;
      app.replace(viewUrl("key", { name: keyName }));
      if (entry) message = t.keyExists;
      else edit();
    }
    refresh();
    [versions, rollouts] = await Promise.all([api.optional(api.history(keyName), []), runningRollouts({ key: keyName }), feed.events || feed.load()]);
  }

  function edit() {
    draft = withLf(text ?? "");
    mode = "edit";
    message = input.reason = "";
    undo = null;
    refresh();
    requestAnimationFrame(() => requestAnimationFrame(() => document.querySelector("textarea[name=value]")?.focus()));
  }

  async function finish(result = "", undoIt = null) {
    mode = "read";
    theirs = null;
    rejection = "";
    await load();
    [message, undo] = [result, undoIt];
  }

  const writeBack = (old, cas) => api.store(keyName, api.bytesOf(old.Value), { cas, flags: old.Flags }).then(({ isStored }) => isStored);

  async function save() {
    const old = entry;
    let result;
    try {
      result = await api.store(keyName, newValue(), { cas: old?.ModifyIndex ?? 0, flags: old?.Flags ?? 0, reason: input.reason });
    } catch (error) {
      if (!(error instanceof api.ApiError)) throw error;
      rejection = errorText(t, error);
      mode = "edit";
      return;
    }
    if (result.isStored) return finish(t.saved, () => (old ? writeBack(old, result.index) : api.remove(keyName, result.index)));
    await setEntry((await api.key(keyName)).value);
    beforeConflict = displayed(old);
    theirs = entry ? displayed(entry) : t.noSuchKey;
    mode = "edit";
  }

  function remove() {
    const old = entry;
    confirm(app, t.delete, t.confirmDelete(keyName), async () =>
      (await api.remove(keyName, old.ModifyIndex)) ? finish(t.deleted, () => writeBack(old, 0)) : finish(t.notDeleted));
  }

  function restore(version) {
    const values = { reason: "" };
    const body = () => [diffView(t, displayed(entry), displayed(version)), field(t.reason, values, "reason")];
    const read = async () => (await api.history(keyName)).value?.[0];
    const guard = conflictGuard(t, { loaded: versions[0], read, describe: (latest) => `#${latest.Index}\n${displayed(latest)}` });
    const submit = (_, latest) => api.rollback(keyName, version.Index, values.reason, latest?.Index).then(() => finish(t.restored));
    openForm(app, { title: t.restoreVersion(version.Index), body, submit, guard, label: t.restore, isWide: true });
  }

  function notices() {
    const error = mode !== "read" && syntaxError(format(), draft);
    return [
      errorNotice(rejection && html`<span data-rejection>${t.notSaved} ${withCode(rejection)}</span>`),
      errorNotice(error && !rejection && t.syntaxErrors[error.why](error.line)),
      errorNotice(mode !== "read" && hasHiddenCharacters(draft) && t.hiddenCharacters),
      errorNotice(mode !== "read" && losesLineEndings(text ?? "") && t.mixedLineEndings),
      errorNotice(isOutdated && mode !== "read" && t.changedWhileEditing),
      infoNotice(holder && [t.lockedBy(holder.Name || holder.ID), html`<a href=${viewUrl("locks")}>${t.locks}</a>`]),
      infoNotice(text === null && t.binaryValue),
      theirs !== null && html`<div role="alert" data-conflict><p class="notice critical">${t.conflict}</p><h3>${t.currentValue}</h3><pre class="theirs" tabindex="0">${theirs}</pre>
        ${mode === "edit" && [html`<h3>${t.theirChanges}</h3>`, diffView(t, beforeConflict, displayed(entry))]}<h3>${t.yourValue}</h3></div>`,
    ];
  }

  function actions() {
    const cancel = button("cancel", t.cancel, () => run(finish));
    if (mode === "edit") return [cancel, button("review", t.review, () => ((mode = "review"), refresh()), { kind: "primary", disabled: !isChanged() && entry !== null })];
    if (mode === "review") return [cancel, button("save", t.save, () => run(save), { kind: "primary" })];
    const disabled = !auth.mayWrite("key", keyName);
    return [
      entry && button("delete", t.delete, remove, { disabled }),
      button("edit", entry ? t.edit : t.create, edit, { kind: "primary", disabled: disabled || text === null }),
    ];
  }

  function valueCard() {
    const label = t.valueOf(keyName);
    const oninput = (typed) => (([draft, mode] = [typed, "edit"]), refresh());
    const content = mode === "read" ? { text: withLf(displayed(entry)) } : { text: draft, oninput };
    return card(t.value, html`
      <div class="card-body stack">${notices()}
        ${entry || mode !== "read" ? editor({ label, format: text === null ? null : format(), ...content }) : emptyList(app, t.noSuchKey)}
        ${mode === "review" && [diffView(t, text ?? "", newValue()), (rule || versions.length > 0) && field(t.reason, input, "reason")]}
      </div>`, actions());
  }

  function versionItem(version, position) {
    const isOpen = version.Index === (selectedIndex ?? versions[0].Index);
    const toggle = () => ((selectedIndex = isOpen ? 0 : version.Index), refresh());
    const disabled = mode !== "read" || !auth.mayWrite("key", keyName);
    return keyed(version.Index, html`
      <li data-version=${version.Index}>
        <div class="section-header">
          <button type="button" class="disclosure" name="diff" aria-expanded=${String(isOpen)} .onclick=${toggle}>
            <bdi>${version.Why || (version.Deleted ? t.versionKinds.delete : t.versionKinds[version.Kind])}</bdi>
            <span class="muted" title=${dateTime(t, version.Time)}>${[`#${version.Index}`, version.Who || version.From, version.Time && t.ago(age(t, version.Time))].filter(Boolean).join(" · ")}</span>
          </button>
          ${position === 0 ? chip(t.current) : button("restore", t.restore, () => restore(version), { kind: "small", disabled })}
        </div>
        ${isOpen && diffView(t, displayed(versions[position + 1] ?? (version.Deleted ? null : version)), displayed(version))}
      </li>`);
  }

  const sideCard = () => {
    const all = html`<a href=${viewUrl("activity", { key: keyName })}>${t.activity}</a>`;
    if (versions.length) return card(t.versions, html`<ol class="sections">${versions.map(versionItem)}</ol>`, all);
    return card(t.recentActivity, timeline(app, feed.events, EVENTS_SHOWN), all);
  };

  return {
    title: keyName,
    // A prefix filter would exclude rules and rollouts.
    filters: [["kind", "key"], ["kind", "rule"], ["kind", "rollout"]],
    load,
    tick: pollRollouts({ key: keyName }, () => rollouts, (polled) => (rollouts = polled)),
    change(changes) {
      feed.add(changes);
      return changes.some((change) => change.Key === keyName || change.Key === undefined) && load();
    },
    hasUnsavedChanges: isChanged,
    draw: () => html`
      <div class="view">
        ${pageHeader(breadcrumbs(t, keyName), entry && [format() && chip(format()), html`<span class="muted">${t.keyFacts(api.bytesOf(entry.Value).length, entry.Flags, entry.ModifyIndex)}</span>`])}
        ${infoNotice(message && [message, undo && button("undo", t.undo, () => run(async () => finish((await undo()) ? t.undone : t.notUndone)), { kind: "small" })])}
        ${rollouts.map((rollout) => rolloutBanner(app, rollout, load))}
        ${entry !== undefined && html`<div class="columns">${valueCard()} ${sideCard()}</div>`}
      </div>`,
  };
}

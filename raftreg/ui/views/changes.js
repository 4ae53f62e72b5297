// The recent changes of a folder with their diffs, and its rollback, which always begins with a preview.

import * as api from "../api.js";
import { age, button, chip, dateTime, emptyList, errorNotice, errorText, field, infoNotice, link, name, pageHeader, viewUrl, withCode } from "../components.js";
import { openForm } from "../dialogs.js";
import { diffView, displayed } from "../editor.js";
import { html, keyed } from "../render.js";
import { inHours } from "../text.js";
import { breadcrumbs } from "./keys.js";

const PAGE_SIZE = 50; // versions
const VERSIONS_MAX = 10_000;
const OPEN_AT_FIRST = 5;
const KEYS_LISTED = 3;
const DIFFS_MAX = 50;

export function changes(app) {
  const { t, auth, query, refresh, run } = app;
  const prefix = query.get("under") ?? "";
  // Each is a list of the versions that one write made. Undefined until loaded, and null without a history.
  let groups;
  let remaining = 0;
  let limit = PAGE_SIZE;
  let message = null;
  // By index: the diff of an open change, or null if the user closed it.
  const diffs = new Map();

  async function open(index) {
    diffs.set(index, (await api.folderDiff(prefix, index - 1, index)).value ?? null);
  }

  async function load() {
    const { value } = await api.folderHistory(prefix, limit);
    const byIndex = new Map();
    for (const version of value?.Versions ?? []) byIndex.get(version.Index)?.push(version) ?? byIndex.set(version.Index, [version]);
    groups = value ? [...byIndex.values()] : null;
    remaining = value ? value.Total - value.Versions.length : 0;
    refresh();
    // A restore discards the values of some points in time. Their changes stay closed, and report that when opened.
    const openIfPossible = (index) => open(index).catch((error) => (error.status === 410 ? diffs.set(index, null) : Promise.reject(error)));
    await Promise.all([...byIndex.keys()].slice(0, OPEN_AT_FIRST).filter((index) => !diffs.has(index)).map(openIfPossible));
  }

  const exists = (version) => Boolean(version) && !version.Deleted;
  const label = ({ Before, After }) =>
    !exists(After) ? t.versionKinds.delete : !exists(Before) ? t.created : Before.Flags !== After.Flags && t.flagsChanged(Before.Flags, After.Flags);

  const differences = (list) => [
    list.slice(0, DIFFS_MAX).map((one) => html`
      <div class="stack tight" data-change=${one.Key}><div>${link("key", one.Key)} ${label(one) && chip(label(one))}</div>${diffView(t, displayed(one.Before), displayed(one.After))}</div>`),
    list.length > DIFFS_MAX && html`<p class="muted">${t.more(list.length - DIFFS_MAX)}: ${list.slice(DIFFS_MAX).map((one) => one.Key).join(", ")}</p>`,
  ];

  const omissions = (title, list = [], count = list.length) => count > 0 && html`
    <div class="notice warning" data-omitted><b>${title}</b>
      <ul>${list.slice(0, DIFFS_MAX).map(({ Key, Reason }) => html`<li>${name(Key)}: ${t.omissionReasons[Reason] ?? Reason}</li>`)}
        ${count > DIFFS_MAX && html`<li>${t.more(count - DIFFS_MAX)}</li>`}</ul></div>`;

  /** Show what a rollback would do. `point` is {To} or {Undo}. */
  async function preview(title, point) {
    const request = { Prefix: prefix, ...point, ...("To" in point && { SkipMissing: true }) };
    const values = { reason: "" };
    let plan = (await api.previewRollback(request)).value;
    const body = () => [
      html`<p>${plan.Changes.length ? t.rollbackChanges(plan.Changes.length) : t.nothingToRollBack}</p>`,
      omissions(t.rollbackSkips, plan.Skipped, plan.SkippedCount),
      errorNotice(plan.AbortedRollouts.length > 0 && t.rollbackAborts(plan.AbortedRollouts.length)),
      differences(plan.Changes),
      field(t.reason, values, "reason"),
    ];
    async function submit() {
      try {
        const { value } = await api.rollbackFolder({ ...request, UnchangedSince: plan.Index, Why: values.reason });
        message = [infoNotice(t.rolledBack(value.Keys.length, value.AbortedRollouts.length)), omissions(t.rollbackSkips, value.Skipped, value.SkippedCount)];
      } catch (error) {
        if (!error.body?.Stale) throw error;
        plan = (await api.previewRollback(request)).value;
        throw new api.ApiError(409, t.previewOutdated);
      }
      run(load);
    }
    const isAllowed = () => plan.Changes.length + plan.AbortedRollouts.length > 0;
    openForm(app, { title, body, submit, label: t.rollBack, kind: "danger", isWide: true, isAllowed });
  }

  const startPreview = (title, point) => () => run(async () => {
    message = null;
    try {
      await preview(title, point);
    } catch (error) {
      if (!(error instanceof api.ApiError)) throw error;
      message = errorNotice(error.body?.Stale ? t.changedSince(error.body.Stale.slice(0, DIFFS_MAX).join(", ")) : withCode(errorText(t, error)));
      window.scrollTo(0, 0);
    }
  });

  function rollBackToTime() {
    const values = { to: "1h" };
    const submit = () => preview(t.rollBackTo(values.to), { To: inHours(values.to) });
    openForm(app, { title: t.rollBack, body: () => field(t.rollbackPoint, values, "to", { required: true }), submit, label: t.preview });
  }

  function item(versions, position) {
    const [{ Index, Why, Who, From, Time, Kind }] = versions;
    const diff = diffs.get(Index);
    const toggle = () => (diff ? (diffs.set(Index, null), refresh()) : run(() => open(Index)));
    const keys = [...versions.slice(0, KEYS_LISTED).map(({ Key }) => Key.slice(prefix.length)), versions.length > KEYS_LISTED && t.more(versions.length - KEYS_LISTED)];
    const options = { kind: "small", disabled: !auth.mayWrite("key", versions[0].Key) };
    return keyed(Index, html`
      <li data-version=${Index}>
        <div class="section-header">
          <button type="button" class="disclosure" name="diff" aria-expanded=${String(Boolean(diff))} .onclick=${toggle}>
            <bdi>${Why || (versions.every((one) => one.Deleted) ? t.versionKinds.delete : t.versionKinds[Kind])}</bdi>
            <span class="muted" title=${dateTime(t, Time)}>${[`#${Index}`, Who || From, Time && t.ago(age(t, Time)), keys.filter(Boolean).join(", ")].filter(Boolean).join(" · ")}</span>
          </button>
          <div class="actions">${button("undo", t.undo, startPreview(t.undoChange(Index), { Undo: Index }), options)}
            ${position > 0 && button("rollback", t.rollBackToHere, startPreview(t.rollBackTo(`#${Index}`), { To: Index }), options)}</div>
        </div>
        ${diff && [differences(diff.Changes), omissions(t.noDiff, diff.Incomplete?.filter(({ Key }) => versions.some((one) => one.Key === Key)))]}
      </li>`);
  }

  const more = () => ((limit = Math.min(2 * limit, VERSIONS_MAX)), run(load));

  return {
    title: `${t.changes} ${prefix}`.trim(),
    filters: [["kind", "key"], ["kind", "rule"], ...(prefix ? [["under", prefix]] : [])],
    parentUrl: viewUrl("keys", { under: prefix }),
    load,
    change: load,
    draw: () => html`
      <div class="view">
        ${pageHeader(breadcrumbs(t, `${prefix.replace(/[^/]$/, "$&/")}${t.changes}`), null, groups?.length > 0 && button("rollback-time", t.rollBackToTime, rollBackToTime))}
        ${message}
        <div class="card">
          ${groups?.length > 0 && html`<ol class="sections">${groups.map(item)}</ol>`}
          ${(groups === null || groups?.length === 0) && emptyList(app, groups ? t.noActivity : t.noFolderHistory)}
          ${remaining > 0 && limit < VERSIONS_MAX && html`<p class="card-body">${button("more", t.more(remaining), more)}</p>`}
        </div>
      </div>`,
  };
}

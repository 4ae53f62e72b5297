// Modal dialogs, and the sign-in form. A dialog is a function that takes `close` and returns a template.

import * as api from "./api.js";
import { button, errorNotice, errorText, withCode } from "./components.js";
import { LANGUAGES, setLanguage } from "./locales/index.js";
import { html } from "./render.js";

export const modal = (title, body, close, { isWide = false, oncancel = null, isUnsaved = () => false } = {}) => html`
  <dialog class=${isWide ? "wide" : null} .onclose=${close} .oncancel=${oncancel} .isUnsaved=${isUnsaved} aria-labelledby="dialog-title"><h2 id="dialog-title">${title} <bdi class="chip">${api.datacenter.name}</bdi></h2>${body}</dialog>`;

/** The second click of a double click would confirm a conflict that the first one has just found. */
function ignoreDoubleClick(event) {
  if (event.detail > 1) event.preventDefault();
}

/**
 * Open a form. If `submit()` throws ApiError, the form stays open with the input and shows the error. Escape asks before it discards input.
 * A form that changes a record needs a `guard` from `conflictGuard`, which calls `submit(cas, record)`.
 */
export function openForm({ t, open, refresh }, { title, body, submit, guard, label = t.save, kind = "primary", isWide, isAllowed = () => true }) {
  let error = "";
  let isPending = false;
  let isEdited = false;
  let isLeaving = false;
  const setLeaving = (value) => ((isLeaving = value), refresh());
  const onInput = () => ((isEdited = true), setLeaving(false));
  function onCancel(event) {
    if (!isEdited) return;
    event.preventDefault();
    setLeaving(!isLeaving);
    requestAnimationFrame(() => document.querySelector("dialog [name=keep]")?.focus());
  }
  /** The focus scrolls the conflict into view, and keeps a second Enter from confirming it unread. */
  function showConflict() {
    document.activeElement.blur();
    refresh();
    requestAnimationFrame(() => document.querySelector("dialog [data-conflict]")?.focus());
  }
  async function onSubmit(event, close) {
    event.preventDefault();
    if (isPending) return;
    isPending = true;
    api.warnings.clear();
    try {
      error = "";
      if (!guard) await submit();
      else if (!(await guard.save(submit))) return showConflict();
      close();
    } catch (failure) {
      if (!(failure instanceof api.ApiError)) throw failure;
      error = withCode(errorText(t, failure));
    } finally {
      isPending = false;
      refresh();
    }
  }
  open((close) => modal(title, html`
    <form .onsubmit=${(event) => onSubmit(event, close)} .oninput=${onInput}>${body()} ${guard?.draw()} ${errorNotice(error)}
      ${isLeaving && html`<p class="notice warning" role="alert">${t.unsavedChanges}
        ${button("keep", t.keepEditing, () => setLeaving(false), { kind: "small" })}${button("discard", t.discard, close, { kind: "small" })}</p>`}
      <div class="actions">${button("cancel", t.cancel, close)}<button name="confirm" class=${kind} disabled=${!isAllowed()} .onclick=${ignoreDoubleClick}>${label}</button></div>
    </form>`, close, { isWide, oncancel: onCancel, isUnsaved: () => isEdited }));
}

// Not an attribute, because Escape can follow the input before the next render.
const unsavedForm = () => [...document.querySelectorAll("dialog[open]")].find((dialog) => dialog.isUnsaved());
export const hasUnsavedForm = () => Boolean(unsavedForm());
/** Make an open form with input ask whether to discard it. Return whether there is one. */
export const askToDiscard = () => unsavedForm()?.dispatchEvent(new Event("cancel", { cancelable: true })) === false;

/** Ask for confirmation of a destructive action. */
export const confirm = (app, label, question, submit, guard) =>
  openForm(app, { title: label, body: () => html`<p>${question}</p>`, submit, guard, label, kind: "danger" });

export const helpDialog = (t) => (close) => modal(t.help, html`
  <div>
    <dl class="shortcuts">${t.shortcuts.map(([key, text]) => html`<div><dt><kbd>${key}</kbd></dt><dd>${text}</dd></div>`)}</dl>
    <div class="actions">
      ${LANGUAGES.map(([language, label]) => html`<button type="button" lang=${language} .onclick=${() => setLanguage(language)}>${label}</button>`)}
      ${button("close", t.close, close, { kind: "primary" })}
    </div>
  </div>`, close);

export function signInForm(t, signIn) {
  const onSubmit = (event) => {
    event.preventDefault();
    signIn(event.target.elements.secret.value.trim());
    event.target.reset();
  };
  // The pattern keeps out characters that cannot be sent in a header.
  return html`
    <form class="sign-in" .onsubmit=${onSubmit}>
      <label class="field">${t.tokenLabel}<input name="secret" type="password" autocomplete="off" pattern="[ -~]+" required></label>
      <button class="primary" name="sign-in">${t.signIn}</button>
      <p class="muted">${t.tokenStorage}</p>
    </form>`;
}

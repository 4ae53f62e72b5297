// Held locks and sessions.

import * as api from "../api.js";
import { age, button, card, emptyList, link, name, pageHeader } from "../components.js";
import { confirm } from "../dialogs.js";
import { html, keyed } from "../render.js";
import { stackingTable } from "../tables.js";

// Session renewals do not appear in the event stream.
const POLL_MS = 5000;

export function locks(app) {
  const { t, auth } = app;
  let held = null;
  let sessions = [];
  let loadedAt = Date.now();

  async function load() {
    loadedAt = Date.now();
    [held, sessions] = (await Promise.all([api.locks(), api.sessions()])).map(({ value }) => value);
  }

  const action = (id, label, question, work, isAllowed) =>
    button(id, label, () => confirm(app, label, question, () => work().then(load)), { kind: "small", disabled: !isAllowed });

  const lockRow = (lock) => keyed(lock.Key, html`
    <tr data-lock=${lock.Key} data-session=${lock.Session}>
      <td class="wrap">${link("key", lock.Key)}</td><td>${name(lock.Name || lock.Session)}</td><td>${link("node", lock.Node)}</td>
      <td>${lock.Since && age(t, lock.Since)}</td><td>${lock.Token}</td>
      <td>${action("release", t.release, t.confirmRelease, () => api.release(lock), auth.mayWrite("key", lock.Key))}</td>
    </tr>`);

  function sessionRow(session) {
    const count = held.filter((lock) => lock.Session === session.ID).length;
    const left = session.Left === null ? "–" : t.second(Math.max(0, Math.round(session.Left - (Date.now() - loadedAt) / 1000)));
    return keyed(session.ID, html`
      <tr data-session=${session.ID}>
        <td>${session.Name && name(session.Name)} <code class=${session.Name ? "muted optional" : "muted"}>${session.ID}</code></td><td>${link("node", session.Node)}</td>
        <td>${session.TTL || "–"}</td><td>${left}</td><td>${t.second(session.LockDelay / 1e9)}</td><td>${count}</td>
        <td>${action("destroy", t.destroy, t.confirmDestroy(count), () => api.destroySession(session.ID), auth.mayWrite("session", session.Node))}</td>
      </tr>`);
  }

  const isRelevant = (change) =>
    change.Kind === "session" || change.Session || change.Under !== undefined || held?.some((lock) => lock.Key === change.Key);

  return {
    title: t.locks,
    filters: [["kind", "session"], ["kind", "key"]],
    load,
    change: (changes) => changes.some(isRelevant) && load(),
    tick: () => Date.now() - loadedAt >= POLL_MS && sessions.some((session) => session.TTL) && load(),
    draw: () => html`
      <div class="view">
        ${pageHeader(t.locks)}
        ${held && [
          card(t.heldLocks, held.length ? stackingTable(t.heldLocks, t.lockColumns, held.map(lockRow)) : emptyList(app, t.noLocks, "raftreg lock jobs/nightly ./job.sh")),
          card(t.sessions, sessions.length ? stackingTable(t.sessions, t.sessionColumns, sessions.map(sessionRow)) : emptyList(app, t.noSessions)),
        ]}
      </div>`,
  };
}

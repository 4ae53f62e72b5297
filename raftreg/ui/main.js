// The application shell: layout, routing, sign-in, and the event stream that keeps the current view up to date.
//
// A view is a function that takes `app` and returns {title, filters, load(), change(changes), draw()}, and optionally
// tick(), hasUnsavedChanges() and parentUrl. `filters` selects its changes from the event stream.

import * as api from "./api.js";
import { createAuth } from "./auth.js";
import { button, errorNotice, errorText, infoNotice, name, viewUrl, withCode } from "./components.js";
import { datacenterNotice, datacenterSelector, loadDatacenters } from "./datacenters.js";
import { askToDiscard, confirm, hasUnsavedForm, helpDialog, modal, signInForm } from "./dialogs.js";
import { icon, logo } from "./icons.js";
import { listenToKeys } from "./keyboard.js";
import { messages } from "./locales/index.js";
import { trackMembership } from "./membership.js";
import { html, keyed, oncePerFrame, render } from "./render.js";
import { openStream } from "./stream.js";
import { throttled } from "./throttle.js";
import { access } from "./views/access.js";
import { activity } from "./views/activity.js";
import { changes as folderChanges } from "./views/changes.js";
import { cluster } from "./views/cluster.js";
import { instance } from "./views/instance.js";
import { intentions } from "./views/intentions.js";
import { key } from "./views/key.js";
import { keys } from "./views/keys.js";
import { locks } from "./views/locks.js";
import { node } from "./views/node.js";
import { nodes } from "./views/nodes.js";
import { overview } from "./views/overview.js";
import { rollout } from "./views/rollout.js";
import { service } from "./views/service.js";
import { services } from "./views/services.js";

const VIEWS = { overview, services, service, instance, rollout, nodes, node, keys, key, changes: folderChanges, locks, intentions, activity, cluster, access };
// The views in the navigation, with the letter of their shortcut.
const MENU = { overview: "o", services: "s", nodes: "n", keys: "k", locks: "l", intentions: "i", activity: "a", cluster: "c", access: "t" };
const PARENT = { service: "services", instance: "services", rollout: "services", node: "nodes", key: "keys", changes: "keys" };
const NO_LEADER = "No cluster leader";
const MEMBERS_POLL_MS = 5000;
// How long the first load waits for the stream to open.
const STREAM_WAIT_MS = 200;
const TICK_MS = 1000;
// The polling interval while the node rejects the stream, or after a request got no response.
const POLL_MS = 3000;

await loadDatacenters();

const t = messages();
const urlOf = (viewName) => viewUrl(viewName === "overview" ? "" : viewName);
let view;
let viewName = "";
let currentUrl = "";
let error = null;
let dialog = null;
let isLoading = true;
let firstLoad = 0;

function draw() {
  document.title = [view.title, api.datacenter.name, "raftreg"].filter(Boolean).join(" · ");
  render(document.body, layout());
  document.querySelector("dialog:not([open])")?.showModal();
}

const refresh = oncePerFrame(draw);
const auth = createAuth(refresh);
const membership = trackMembership(t, refresh);
const app = { t, auth, membership, refresh, go, run, replace, open };

const layout = () => html`
  <div class=${membership.isStale() ? "app stale" : "app"}>
    <header>
      <a class="brand" href=${viewUrl("")}>${logo()}<span>raft<b>reg</b></span></a>
      ${datacenterSelector(t, viewName === "overview" ? "" : (PARENT[viewName] ?? viewName))}
      <nav aria-label=${t.navigation}>${Object.keys(MENU).map(menuItem)}</nav>
      ${membership.draw()}
      <div class="account">${account()}
        <button type="button" name="help" aria-label=${t.help} title=${t.help} .onclick=${() => open(helpDialog(t))}>?</button></div>
    </header>
    <main aria-busy=${String(isLoading)}>${membership.notice()} ${datacenterNotice(t)}
      ${!api.datacenter.isUnknown() && [accessNotice(), failureNotice(), holdNotice(), warningNotices(), view.draw()]}</main>
    ${dialog && keyed(dialog.id, dialog.draw(dialog.close))}
  </div>`;

const menuItem = (item) =>
  html`<a href=${urlOf(item)} aria-current=${item === (PARENT[viewName] ?? viewName) ? "page" : null}>${icon(item)}${t[item]}</a>`;

function account() {
  if (auth.mode === null || auth.mode === "off") return html`<span class="muted">${auth.mode && t.aclsDisabled}</span>`;
  const { identity } = auth;
  return [
    html`<span data-account title=${identity?.AccessorID}>${identity ? name(identity.Description || identity.AccessorID) : t.anonymous}</span>`,
    api.token.get() ? button("sign-out", t.signOut, () => signIn("")) : signInButton(),
  ];
}

const signInButton = () =>
  button("token", auth.identity ? t.switchToken : t.signIn, () => open((close) => modal(t.signIn, signInForm(t, (secret) => (close(), signIn(secret))), close)));

function accessNotice() {
  if (auth.needsToken()) {
    return html`
      <section class="card gate" aria-labelledby="gate">${icon("access")}
        <div><h2 id="gate">${t.signInTitle}</h2>
          <p role="alert" class=${auth.isRejected ? "text-critical" : null}>${auth.isRejected ? t.tokenRejected : t.tokenRequired}</p>
          ${signInForm(t, signIn)}</div>
      </section>`;
  }
  if (error?.isDenied) return errorNotice([withCode(t.permissionDenied(errorText(t, error))), signInButton()]);
  return api.filtered.count > 0 && infoNotice([t.resultsFiltered, signInButton()]);
}

function failureNotice() {
  const outage = membership.isIncomplete() ? t.notCaughtUp : error?.message.startsWith(NO_LEADER) && t.leaderless;
  // The cluster view explains an outage itself.
  if (outage) return viewName !== "cluster" && html`<p class="notice critical" role="alert" data-outage>${outage} <a href=${viewUrl("cluster")}>${t.seeWhy}</a></p>`;
  // The notice of the link says more.
  if (error?.isNoPath && api.datacenter.isLinkDown()) return infoNotice([t.onlyCopy, " ", withCode(error.hint)]);
  return error?.status > 0 && !error.isDenied && errorNotice(withCode(t.requestFailed(errorText(t, error))));
}

function holdNotice() {
  const hold = membership.cluster.RemovalsHeld;
  // The cluster view lists it with the node's other advice.
  if (!hold || viewName === "cluster") return null;
  return html`<p class="notice warning" role="status" data-removals-held>${withCode(t.note({ ID: "removals-held", Text: hold.Text, Values: hold }))}</p>`;
}

const warningNotices = () => [...api.warnings].map((text) => html`
  <p class="notice warning" role="alert" data-warning><b>${t.serverWarning}</b> <span lang="en">${withCode(text)}</span>
    ${button("dismiss", t.dismiss, () => (api.warnings.delete(text), refresh()), { kind: "small" })}</p>`);

/** Open a dialog in place of the current one. */
function open(draw) {
  const opened = { id: Math.random(), draw };
  opened.close = () => {
    if (dialog !== opened) return;
    dialog = null;
    // Closing the element returns the focus to the button that opened it.
    document.querySelector("dialog[open]")?.close();
    refresh();
  };
  dialog = opened;
  refresh();
}

async function signIn(secret) {
  api.token.set(secret);
  await run(auth.load);
  stream.restart();
  membership.load();
  if (!view.hasUnsavedChanges?.()) show(location.href);
}

/** Run requests for the current view, then render its new state or the error. */
async function run(work) {
  const owner = view;
  try {
    await work();
    if (owner === view) error = null;
  } catch (failure) {
    if (!(failure instanceof api.ApiError)) throw failure;
    if (owner === view) error = failure;
  }
  refresh();
}

async function load() {
  isLoading = true;
  await run(() => view.load());
  isLoading = false;
  draw();
}

/** Reload the token's state and the view. The ACL mode or the token's permissions may have changed. */
function reload() {
  clearTimeout(firstLoad);
  api.filtered.count = 0;
  const signedIn = run(auth.load);
  // The copy of a remote catalog is readable without a response from its datacenter.
  if (api.datacenter.isLinkDown()) load();
  else signedIn.then(load);
  if (membership.isDenied && !auth.needsToken()) membership.load();
}

const changes = throttled((batch) => run(() => view.change(batch)));

const stream = openStream({
  change: changes.add,
  cluster(news) {
    const isNewTerm = news.Term !== membership.cluster.Term || news.Leader !== membership.cluster.Leader;
    membership.update(news);
    if (isNewTerm) membership.load();
  },
  reset: reload,
  connected(hasGap) {
    membership.connected();
    if (hasGap) reload();
  },
  disconnected(failure) {
    membership.disconnected(failure);
    if (failure.status === 403 && !auth.needsToken()) reload();
  },
});

function show(target) {
  const url = new URL(target, location.href);
  // Earlier releases had the list of services at /ui/, with these parameters.
  const home = ["q", "state", "tag"].some((parameter) => url.searchParams.has(parameter)) ? "services" : "overview";
  const path = url.pathname.slice("/ui/".length);
  viewName = Object.hasOwn(VIEWS, path) ? path : home;
  if (api.datacenter.name && !url.searchParams.get("dc")) url.search += `${url.search && "&"}dc=${encodeURIComponent(api.datacenter.name)}`;
  replace(url.pathname + url.search);
  api.warnings.clear();
  changes.clear();
  error = dialog = null;
  isLoading = true;
  api.filtered.count = 0;
  view = VIEWS[viewName]({ ...app, query: url.searchParams });
  // Data that is read after the stream has opened misses no change, and need not be read twice.
  clearTimeout(firstLoad);
  if (stream.follow(view.filters)) load();
  else firstLoad = setTimeout(reload, STREAM_WAIT_MS);
  refresh();
}

function replace(url) {
  currentUrl = url;
  history.replaceState(null, "", url);
  refresh();
}

/** Go to another view, after a confirmation if the current one has unsaved changes. */
function go(target) {
  const leave = () => {
    history.pushState(null, "", target);
    show(target);
    window.scrollTo(0, 0);
  };
  if (view.hasUnsavedChanges?.()) confirm(app, t.discard, t.unsavedChanges, leave);
  else leave();
}

document.addEventListener("click", (event) => {
  if (event.button || event.ctrlKey || event.metaKey || event.shiftKey || event.altKey) return;
  // A click anywhere in a table row follows the row's link, unless it selects text.
  const row = window.getSelection().isCollapsed && !event.target.closest("button") ? event.target.closest(".virtual tr") : null;
  const link = event.target.closest("a[href]") ?? row?.querySelector("a.row");
  if (!link || link.target) return;
  const url = new URL(link.href);
  if (url.origin !== location.origin || !url.pathname.startsWith("/ui/")) return;
  if ((url.searchParams.get("dc") ?? api.datacenter.name) !== api.datacenter.name) return;
  event.preventDefault();
  go(url.pathname + url.search);
});
const hasUnsavedInput = () => hasUnsavedForm() || view.hasUnsavedChanges?.();
window.addEventListener("popstate", () => {
  const target = location.pathname + location.search;
  if (!hasUnsavedInput()) return show(target);
  history.pushState(null, "", currentUrl);
  return askToDiscard() || go(target);
});
window.addEventListener("beforeunload", (event) => hasUnsavedInput() && event.preventDefault());
window.addEventListener("scroll", refresh, { passive: true });
window.addEventListener("resize", refresh);
listenToKeys({
  go(letter) {
    const item = Object.keys(MENU).find((one) => MENU[one] === letter);
    if (item) go(urlOf(item));
    return Boolean(item);
  },
  help: () => open(helpDialog(t)),
  back: () => viewName !== "overview" && go(view.parentUrl ?? urlOf(PARENT[viewName] ?? "overview")),
});
document.documentElement.lang = t.language;

const whileVisible = (work, intervalMs) => setInterval(() => document.visibilityState === "visible" && work(), intervalMs);
whileVisible(() => {
  const pending = view.tick?.();
  if (pending) run(() => pending);
  refresh();
}, TICK_MS);
// Stream messages do not carry replication lag.
whileVisible(() => viewName !== "cluster" && !membership.isDenied && membership.load(), MEMBERS_POLL_MS);
// A request can time out while the stream stays open, so no reconnection would repeat it.
const needsPolling = () => stream.isRejected() || error?.status === 0;
// Without a leader a read blocks for seconds. Overlapping reads would use up the browser's six connections to the node.
whileVisible(() => needsPolling() && !isLoading && !membership.isIncomplete() && !auth.isRejected && load(), POLL_MS);
whileVisible(() => loadDatacenters().then(refresh), MEMBERS_POLL_MS);
show(location.href);
run(auth.load).then(draw);
membership.load();

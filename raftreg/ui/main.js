// The frame around all views: navigation, the members of the cluster, keys, and what keeps a view up to date.

import * as api from "./api.js";
import { cluster } from "./views/cluster.js";
import { help, tokenField } from "./dialogs.js";
import { key } from "./views/key.js";
import { keys } from "./views/keys.js";
import { listenToKeys } from "./keyboard.js";
import { locks } from "./views/locks.js";
import { memberStrip } from "./members.js";
import { node } from "./views/node.js";
import { nodes } from "./views/nodes.js";
import { inTurns } from "./pace.js";
import { openStream } from "./stream.js";
import { html, oncePerFrame, render } from "./render.js";
import { service } from "./views/service.js";
import { services } from "./views/services.js";
import { texts } from "./texts/choice.js";

const VIEWS = { "": services, service, nodes, node, keys, key, locks, cluster };
const MENU = [["", "services", "s"], ["nodes", "nodes", "n"], ["keys", "keys", "k"], ["locks", "locks", "l"], ["cluster", "cluster", "c"]];
const PARENT = { service: "", node: "nodes", key: "keys" };
const NO_LEADER = "No cluster leader";
const MEMBERS_MS = 5000;
const STREAM_MS = 200; // for the stream to begin, before a view is read without it
const TICK_MS = 1000; // ages go on
const POLL_MS = 3000; // while there is no stream

const t = texts();
const members = memberStrip(t, () => refresh());
let view;
let current = ""; // the name of the view
let shown = ""; // its address
let fault = null; // why the latest request failed
let dialog = null;
let isLoading = false;
let firstLoad = 0;

const refresh = oncePerFrame(() => {
  document.title = `${view.title} · raftreg`;
  render(document.body, page());
  document.querySelector("dialog:not([open])")?.showModal();
});

const page = () => html`
  <div class="page">
    <header>
      <a class="brand" href="/ui/">raftreg</a>
      <nav aria-label=${t.views}>
        ${MENU.map(([path, text]) => html`<a href=${`/ui/${path}`} aria-current=${path === (PARENT[current] ?? current) ? "page" : null}>${t[text]}</a>`)}
      </nav>
      <button type="button" name="token" class="quiet" .onclick=${() => open(tokenField)}>${t.token}</button>
      <button type="button" name="help" class="quiet" aria-label=${t.help} .onclick=${() => open(help)}>?</button>
    </header>
    ${members.draw()}
    <main aria-busy=${String(isLoading)}>${outageNotice() || (fault ? notice() : api.hidden.count > 0 && hiddenNotice())} ${holdNotice()} ${view.draw()}</main>
    ${dialog}
  </div>`;

function outageNotice() {
  // The cluster view shows the cause among its notes.
  if (current === "cluster" || fault?.needsToken) return null;
  const text = members.isIncomplete() ? t.notCaughtUp : fault?.message.startsWith(NO_LEADER) && t.leaderless;
  return text && html`<p class="problem" role="alert" data-outage>${text} <a href="/ui/cluster">${t.seeWhy}</a></p>`;
}

function notice() {
  if (fault.needsToken) {
    return html`<p class="problem" role="alert">${api.token.get() ? t.tokenRefused : t.tokenNeeded} ${fault.message}
      <button type="button" .onclick=${() => open(tokenField)}>${t.giveToken}</button></p>`;
  }
  return fault.status ? html`<p class="problem" role="alert">${t.refused(fault.message)}</p>` : null;
}

const hiddenNotice = () => html`
  <p class="note">${api.token.get() ? t.tokenHides : t.noTokenHides}
    <button type="button" .onclick=${() => open(tokenField)}>${t.giveToken}</button></p>`;

function holdNotice() {
  const hold = members.removalsHeld();
  // The cluster view shows it among its notes.
  if (!hold || current === "cluster") return null;
  return html`<p class="problem" role="status" data-removals-held>${t.note({ ID: "removals-held", Text: hold.Text, Values: hold })}</p>`;
}

function open(make) {
  dialog = make(t, (isChanged) => {
    dialog = null;
    refresh();
    if (!isChanged) return;
    stream.again();
    members.load();
    show(location.href);
  });
  refresh();
}

/** Run a request of the view, and show it when it is done, or why it failed. */
async function run(work) {
  const asked = view;
  try {
    await work();
    if (asked === view) fault = null;
  } catch (error) {
    if (!(error instanceof api.Refusal)) throw error;
    if (asked === view) fault = error;
  }
  refresh();
}

async function load() {
  isLoading = true;
  await run(() => view.load());
  isLoading = false;
  refresh();
}

// The view asks only for what changed.
const changes = inTurns((found) => run(() => view.change(found)));

const stream = openStream({
  change: changes.add,
  cluster: members.take,
  reset: load,
  live(hasGap) {
    members.live();
    if (!hasGap) return;
    clearTimeout(firstLoad);
    load();
  },
  lost(error) {
    members.lost(error);
  },
});

/** Show the view of an address. */
function show(target) {
  const url = new URL(target, location.href);
  current = url.pathname.slice("/ui/".length);
  shown = url.pathname + url.search;
  changes.clear();
  fault = null;
  api.hidden.count = 0;
  view = (VIEWS[current] ?? services)({ t, query: url.searchParams, refresh, go, run, replace });
  // What is read after the stream has begun misses no change, and need not be read twice.
  clearTimeout(firstLoad);
  if (stream.follow(view.filters)) load();
  else firstLoad = setTimeout(load, STREAM_MS);
  refresh();
}

function replace(address) {
  shown = address;
  history.replaceState(null, "", address);
  refresh();
}

/** Go to another view, unless the present one has text that would be lost: then it asks first. */
function go(target) {
  const leave = () => {
    history.pushState(null, "", target);
    show(target);
    window.scrollTo(0, 0);
  };
  if (!view.keeps?.(leave)) leave();
}

function goBack() {
  if (current === "" && !location.search) return;
  go(`/ui/${PARENT[current] ?? ""}`);
}

document.addEventListener("click", (event) => {
  const link = event.target.closest?.("a[href]");
  if (!link || event.button || event.ctrlKey || event.metaKey || event.shiftKey || event.altKey || link.target) return;
  const url = new URL(link.href);
  if (url.origin !== location.origin || !url.pathname.startsWith("/ui/")) return;
  event.preventDefault();
  go(url.pathname + url.search);
});
window.addEventListener("popstate", () => {
  const target = location.pathname + location.search;
  if (!view.keeps?.(() => show(target))) return show(target);
  return history.pushState(null, "", shown);
});
window.addEventListener("beforeunload", (event) => view.keeps?.() && event.preventDefault());
window.addEventListener("scroll", refresh, { passive: true });
window.addEventListener("resize", refresh);
listenToKeys({
  go(letter) {
    const item = MENU.find(([, , key]) => key === letter);
    if (item) go(`/ui/${item[0]}`);
    return Boolean(item);
  },
  help: () => open(help),
  back: goBack,
});
document.documentElement.lang = t.language;
setInterval(() => {
  if (document.visibilityState !== "visible") return;
  if (view.tick) run(() => view.tick());
  refresh();
}, TICK_MS);
setInterval(() => document.visibilityState === "visible" && members.load(), MEMBERS_MS); // Messages do not tell who lags.
// Without a leader a read waits for seconds. Overlapping reads would use up the browser's six connections to the node.
setInterval(() => stream.isRefused() && !isLoading && !members.isIncomplete() && load(), POLL_MS);
show(location.href);
members.load();

// The event stream of the whole UI. It pauses while the tab is hidden and resumes where it stopped, because browsers
// allow only six connections per host across all tabs.

import { authHeaders, inDatacenter } from "./api.js";
import { parseJson } from "./json.js";

// The node sends a progress message every 5 s.
const SILENCE_MS = 25_000;
const RETRY_MS = [200, 500, 1000, 2000];
// Streams per browser and host. Older tabs close theirs and poll instead.
const STREAMS_MAX = 3;
const POLL_MS = 3000;

/**
 * Call `on.change(changes)`, `on.cluster(view)`, `on.reset()`, `on.connected(hasGap)` and `on.disconnected(error)` for its events.
 * With `hasGap`, changes before now may be missing. Return {follow(filters), restart(), isRejected()}.
 */
export function openStream(on) {
  let filters = "";
  let since = null; // the id of the latest message
  let running = null;
  let failures = 0;
  let timer = 0;
  let timeout = 0;
  let isRejected = false; // by a node that is up
  const id = Math.random();
  const newer = new Set(); // tabs that opened a stream after this one
  const tabs = new BroadcastChannel("raftreg streams");

  const isAwake = () => document.visibilityState === "visible" && newer.size < STREAMS_MAX;

  function stop() {
    clearTimeout(timer);
    clearTimeout(timeout);
    if (running) tabs.postMessage({ id, isOpen: false });
    running?.abort();
    running = null;
  }

  /** Open the stream. A poll closes it again as soon as it has caught up. */
  function start(isPoll = false) {
    stop();
    if (!isPoll && !isAwake()) return;
    const control = new AbortController();
    running = control;
    if (!isPoll) tabs.postMessage({ id, isOpen: true });
    read(control, isPoll).catch((error) => {
      if (running !== control) return;
      isRejected = Boolean(error.status);
      since = null; // The node may restart with a different state, for example a restored one.
      on.disconnected(error);
      timer = setTimeout(start, RETRY_MS[Math.min(failures++, RETRY_MS.length - 1)]);
    });
  }

  async function read(control, isPoll) {
    const resetTimeout = () => {
      clearTimeout(timeout);
      timeout = setTimeout(() => control.abort(new Error("silence")), SILENCE_MS);
    };
    resetTimeout();
    const from = since === null ? "" : `&since=${since}`;
    const address = inDatacenter(`/v1/raftreg/events?reset${from}${filters}`);
    const response = await fetch(address, { headers: authHeaders(), signal: control.signal, cache: "no-store" });
    if (!response.ok) throw Object.assign(new Error((await response.text()).trim()), { status: response.status });
    failures = 0;
    isRejected = false;
    on.connected(since === null);
    const reader = response.body.getReader();
    const decoder = new TextDecoder();
    let text = "";
    for (;;) {
      const { done, value } = await reader.read();
      if (running !== control) return;
      if (done) throw new Error("the stream ended");
      resetTimeout();
      text += decoder.decode(value, { stream: true });
      const messages = text.split("\n\n");
      text = messages.pop();
      if (messages.map(dispatch).includes("progress") && isPoll) return stop();
    }
  }

  function dispatch(message) {
    const fields = {};
    for (const line of message.split("\n")) {
      const colon = line.indexOf(":");
      if (colon > 0) fields[line.slice(0, colon)] = line.slice(colon + 1).trimStart();
    }
    if (fields.id) since = fields.id;
    if (fields.event === "change") {
      const { Index, Time, Changes } = parseJson(fields.data);
      on.change(Changes.map((change) => ({ ...change, Index, Time })));
    } else if (fields.event === "cluster") on.cluster(parseJson(fields.data));
    else if (fields.event === "reset") on.reset();
    return fields.event;
  }

  function wake() {
    if (!isAwake()) stop();
    else if (!running) start();
  }

  function onFocus() {
    newer.clear();
    wake();
  }

  tabs.onmessage = ({ data }) => {
    if (data.isOpen) newer.add(data.id);
    else newer.delete(data.id);
    wake();
  };
  document.addEventListener("visibilitychange", onFocus);
  window.addEventListener("focus", onFocus);
  window.addEventListener("pagehide", stop);
  window.addEventListener("pageshow", wake);
  setInterval(() => {
    if (document.visibilityState === "visible" && !running) start(!isAwake());
  }, POLL_MS);

  return {
    /** Switch to other filters, given as [name, value]. Return whether the stream continues without a gap. */
    follow(pairs) {
      const wanted = pairs.map(([name, value]) => `&${name}=${encodeURIComponent(value)}`).join("");
      if (!running || wanted !== filters) {
        filters = wanted;
        start();
      }
      return since !== null;
    },
    /** Reconnect, for example with another token. */
    restart() {
      since = null;
      start();
    },
    /** Whether the view must poll, because the node rejects the stream. */
    isRejected: () => document.visibilityState === "visible" && isRejected,
  };
}

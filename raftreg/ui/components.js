// Small components and formatters that the views share.

import * as api from "./api.js";
import { html } from "./render.js";
import { linkable, shownName } from "./text.js";

export const RANK = { critical: 0, warning: 1, passing: 2 };
/** The service and the check that every raftreg node registers for itself. */
export const BUILT_IN_SERVICE = "consul";
export const BUILT_IN_CHECK = "serfHealth";
/** The service of the Kubernetes syncs. While one fails, the health of its pods is unknown. */
export const SYNC_SERVICE = "raftreg-sync";
/** This check exists while a member is absent. */
export const MEMBER_CHECK = `_member_absent:${BUILT_IN_SERVICE}`;

/** Whether a check counts towards the status of its node. */
export const isNodeCheck = (check) => !(check.ServiceID || check.Host) || check.CheckID === MEMBER_CHECK;

/** The worst status in a service summary. */
export const statusOf = ({ Critical, Warning }) => (Critical ? "critical" : Warning ? "warning" : "passing");

/** The worst status of these checks. An unknown status counts as a warning. */
export function worstStatus(checks) {
  if (checks.some((check) => check.Status === "critical")) return "critical";
  return checks.every((check) => check.Status === "passing") ? "passing" : "warning";
}

/** Return the URL of a view, by default in the datacenter of this page. The overview is "". */
export function viewUrl(view, parameters = {}) {
  const pairs = Object.entries({ ...parameters, dc: parameters.dc ?? api.datacenter.name }).filter(([, value]) => value !== "" && value !== undefined);
  const query = pairs.map(([name, value]) => `${name}=${encodeURIComponent(value).replaceAll("%2F", "/")}`).join("&");
  return `/ui/${view}${query && `?${query}`}`;
}

const UNITS = [["day", 86_400], ["hour", 3600], ["minute", 60], ["second", 1]];

/** Format the time since an ISO 8601 string or a timestamp, such as "3 min". */
export function age(t, since, now = api.now()) {
  const seconds = Math.max(0, Math.round((now - new Date(since)) / 1000));
  const [unit, size] = UNITS.find(([, size]) => seconds >= size) ?? UNITS.at(-1);
  return t[unit](Math.floor(seconds / size));
}

const clocks = {};
export const clock = (t, time) => (clocks[t.locale] ??= new Intl.DateTimeFormat(t.locale, { timeStyle: "medium" })).format(new Date(time));
export const dateTime = (t, time) => (time ? new Date(time).toLocaleString(t.locale) : "");
export const hostPort = (host, port) => `${host.includes(":") ? `[${host}]` : host}:${port}`;

// The colour and symbol of each service health and instance state.
const TONES = { down: "critical", degraded: "warning", unverified: "warning", healthy: "passing", maintenance: "maintenance", critical: "critical", warning: "warning", passing: "passing" };

/** A status symbol, which differs by shape as well as colour. `label` is for screen readers. */
export const mark = (status, label) =>
  html`<span class=${`mark ${TONES[status] ?? status}`} role=${label ? "img" : null} aria-label=${label} aria-hidden=${label ? null : "true"}></span>`;
export const badge = (t, status, text = t.statuses[status] ?? status) =>
  html`<span class=${`badge ${TONES[status] ?? "warning"}`}>${mark(status)}${text}</span>`;
export const name = (text) => html`<bdi class="name">${shownName(text)}</bdi>`;
export const chip = (text) => html`<bdi class="chip">${shownName(text)}</bdi>`;
export const link = (view, text) => html`<a href=${viewUrl(view, { name: text })}>${name(text)}</a>`;

/** The ID of a Nacos instance repeats the name of its service. */
export const instanceLabel = (service, id) => (id.startsWith(`${service}/`) ? id.slice(service.length + 1) : id);
export const instanceLink = (service, node, id, { isInService = false } = {}) =>
  html`<a href=${viewUrl("instance", { service, node, id })}>${name(isInService ? instanceLabel(service, id) : id)}</a>`;

/** A metadata value: a link if it is an HTTP URL, otherwise text. */
function metaValue(text) {
  const target = linkable(text);
  return target ? html`<a href=${target} target="_blank" rel="noopener noreferrer">${text}</a>` : html`<bdi>${text}</bdi>`;
}

export const metadata = (meta, layout = "meta") =>
  Object.keys(meta ?? {}).length > 0 &&
  html`<dl class=${layout}>${Object.entries(meta).map(([key, text]) => html`<div><dt>${name(key)}</dt><dd>${metaValue(text)}</dd></div>`)}</dl>`;

/** `kind` is "primary", "danger" or "small". */
export const button = (id, text, onclick, { kind = null, disabled = false } = {}) =>
  html`<button type="button" name=${id} class=${kind} disabled=${disabled} .onclick=${onclick}>${text}</button>`;

/** Show the parts of a node's message that are in backticks as code. */
export const withCode = (text) => (text ?? "").split(/`([^`]+)`/).map((part, index) => (index % 2 ? html`<code>${part}</code>` : part));

export const errorNotice = (content) => Boolean(content) && html`<p class="notice critical" role="alert">${content}</p>`;

export const auditNotice = (t, service) => html`
  <p class="notice warning" role="status" data-audit=${service}>${t.notEnforcing(service)} <code>raftreg intention enforce ${service}</code></p>`;
/** The text of an ApiError, with the server's hint and the permission that the token lacks. */
export const errorText = (t, { message, hint, missingPermission }) =>
  [message, hint, missingPermission && t.missingPermission(missingPermission)].filter(Boolean).join(" · ");
export const infoNotice = (content) => Boolean(content) && html`<p class="notice" role="status">${content}</p>`;

export const searchField = (label, text, oninput) =>
  html`<input type="search" name="q" aria-label=${label} placeholder=${label} autocomplete="off" spellcheck="false" .value=${text} .oninput=${(event) => oninput(event.target.value)}>`;

/** A labelled input that writes to `values[id]`. */
export const field = (label, values, id, { type = "text", min, max, placeholder, required = false } = {}) => html`
  <label class="field">${label}<input name=${id} type=${type} min=${min} max=${max} placeholder=${placeholder} required=${required}
    autocomplete="off" spellcheck="false" .value=${String(values[id] ?? "")} .oninput=${(event) => (values[id] = event.target.value)}></label>`;

export const pageHeader = (title, details, actions) => html`
  <div class="page-header"><h1 tabindex="-1">${title}</h1><div class="details">${details}</div><div class="actions">${actions}</div></div>`;

export const card = (title, body, actions) => html`
  <section class="card"><div class="card-header"><h2>${title}</h2><div class="actions">${actions}</div></div>${body}</section>`;

/** An empty state, optionally with the command that fills it. */
export const empty = (text, command) =>
  html`<div class="empty"><p>${text}</p>${command && html`<code class="command">${command}</code>`}</div>`;

/** The empty state of a list that ACLs may have filtered. */
export const emptyList = ({ t, auth }, text, command) => (auth.seesEverything() ? empty(text, command) : empty(t.nothingVisible));

/** A bar that shows the share of each status in `counts`. */
export const healthBar = (counts) => html`
  <span class="health-bar" aria-hidden="true">${Object.entries(counts).map(
    ([status, count]) => count > 0 && html`<i class=${TONES[status]} style=${`flex-grow:${count}`}></i>`,
  )}</span>`;

export const checkItem = (t, check, state = check.Status) => html`
  <li data-check=${check.CheckID} data-state=${check.Status}>
    ${mark(state, t.statuses[state] ?? state)} ${name(check.Name || check.CheckID)}
    ${check.Host && html`<span class="chip">${t.onHost(check.Host)}</span>`}
    ${check.Since && html`<span class="muted">${t.since(age(t, check.Since))}</span>`}
    ${Boolean(check.Output?.trim()) && html`<pre class="output" tabindex="0">${check.Output.trim()}</pre>`}
  </li>`;

// The HTTP API client of the web UI. Names are URL-encoded here and nowhere else.

import { parseJson, toJson } from "./json.js";

const TOKEN = "raftreg token";
const NO_PATH = "No path to datacenter";
const TIMEOUT_MS = 15_000;
// The Date header has a resolution of one second.
const SKEW_MS = 2000;
// Below this skew, a node uses its own clock.
const HOST_SKEW_MS = 5000;
const FAULT_TTL_MIN_S = 10;

/** The prefix of the check ID that puts an instance into maintenance mode. */
export const MAINTENANCE = "_service_maintenance:";
export const FAULTS = "raftreg/faults/";

/** The datacenter of this page. Every request goes there, and switching to another one loads a new page. */
export const datacenter = {
  /** From the URL, or else the local one as soon as the node has named it. */
  name: new URLSearchParams(location.search).get("dc") ?? "",
  /** The local datacenter, then the linked ones. Empty until loaded. */
  all: [],
  /** For a remote datacenter: the result of `copyState`. */
  copy: null,
  isRemote: () => Boolean(datacenter.name) && datacenter.name !== datacenter.all[0],
  isUnknown: () => datacenter.all.length > 0 && !datacenter.all.includes(datacenter.name),
  isLinkDown: () => datacenter.copy?.isUp === false,
};

const withParameter = (url, parameter) => `${url}${url.includes("?") ? "&" : "?"}${parameter}`;
/** Address a request to the datacenter of this page. */
export const inDatacenter = (url) => (datacenter.isRemote() ? withParameter(url, `dc=${encode(datacenter.name)}`) : url);

const tokenKey = () => (datacenter.isRemote() ? `${TOKEN} ${datacenter.name}` : TOKEN);
const localToken = () => sessionStorage.getItem(TOKEN) ?? "";

/** The ACL token of this tab, which is discarded when the tab closes. A remote datacenter can have its own. */
export const token = {
  get: () => sessionStorage.getItem(tokenKey()) ?? localToken(),
  /** An empty text signs out of all datacenters. */
  set(text) {
    if (text) sessionStorage.setItem(tokenKey(), text);
    else for (const key of Object.keys(sessionStorage)) if (key.startsWith(TOKEN)) sessionStorage.removeItem(key);
  },
};
export const authHeaders = (secret = token.get()) => (secret ? { "X-Consul-Token": secret } : {});

/** An error response, or no response at all (`status` 0). */
export class ApiError extends Error {
  constructor(status, text, headers) {
    const body = headers?.get("Content-Type")?.startsWith("application/json") && text.startsWith("{") ? parseJson(text) : null;
    super(typeof body?.Error === "string" ? body.Error : text);
    /** The response, if it is a JSON object. */
    this.body = body;
    this.status = status;
    this.hint = headers?.get("X-Raftreg-Hint");
    this.missingPermission = headers?.get("X-Raftreg-Missing");
  }

  get isDenied() {
    return this.status === 401 || this.status === 403;
  }

  get isNoPath() {
    return this.message.startsWith(NO_PATH);
  }
}

/** The warnings and hints of successful requests, until the user dismisses them or moves on. */
export const warnings = new Set();

function collectWarnings(headers) {
  const texts = (headers.get("Warning") ?? "").split(/(?:^|, )\d{3} \S+ (?=")/).map((text) => text.replace(/^"(.*)"$/, "$1"));
  for (const text of [...texts, headers.get("X-Raftreg-Hint")]) if (text) warnings.add(text);
}

/** Counts the responses from which ACLs removed results. */
export const filtered = { count: 0 };
let skew = 0;
// How far the node's Date header is ahead of cluster time.
let hostSkew = 0;
/** The cluster's time, which may differ from the browser's. */
export const now = () => Date.now() + skew - hostSkew;

/** Send a request and return {value, index, headers}. The value is undefined if a GET returns 404. Throws ApiError. */
async function request(url, { method = "GET", body, reason, secret, isLocal = false } = {}) {
  // A node without links would apply some writes to its own datacenter.
  if (!isLocal && datacenter.isUnknown()) throw new ApiError(500, NO_PATH);
  let response;
  let text;
  try {
    const headers = { ...authHeaders(secret), ...(reason && { "X-Raftreg-Why": encode(reason.toWellFormed?.() ?? reason) }) };
    response = await fetch(isLocal ? url : inDatacenter(url), { method, body, headers, signal: AbortSignal.timeout?.(TIMEOUT_MS), cache: "no-store" });
    text = await response.text();
  } catch (error) {
    throw new ApiError(0, error.message);
  }
  if (response.headers.get("X-Consul-Results-Filtered-By-ACLs") === "true") filtered.count++;
  const ahead = Date.parse(response.headers.get("Date")) - Date.now();
  skew = Math.abs(ahead) > SKEW_MS ? ahead : 0;
  const index = Number(response.headers.get("X-Consul-Index"));
  if (response.status === 404 && method === "GET") return { value: undefined, index, text };
  if (!response.ok) throw new ApiError(response.status, text.trim() || response.statusText, response.headers);
  collectWarnings(response.headers);
  return { value: text && parseJson(text), index, headers: response.headers };
}

/** Read remote catalog data from its cluster, or from this node's copy while the link is down. Each is the other's fallback. */
export function liveOrCopy(live, copy) {
  const [first, second] = datacenter.isLinkDown() ? [copy, live] : [live, copy];
  return first().catch((error) => (error.isNoPath ? second() : Promise.reject(error)));
}

// The local cluster authorizes lookups in a copy.
const fromCopy = (url) => request(url, { secret: localToken() });
/** Read a URL below /v1/catalog/ or /v1/health/. */
const lookup = (url) => (datacenter.isRemote() ? liveOrCopy(() => request(withParameter(url, "consistent")), () => fromCopy(url)) : request(url));

/** Resolve to the value of a request, or to `fallback` if it is denied or needs a higher feature level. */
export const optional = (pending, fallback = null) =>
  pending.then(
    ({ value }) => value ?? fallback,
    (error) => {
      if (error.isDenied || error.status === 409) return fallback;
      throw error;
    },
  );

const encode = encodeURIComponent;
const query = (parameters) => {
  const parts = Object.entries(parameters).flatMap(([name, value]) =>
    [value ?? []].flat().map((one) => (one === "" ? name : `${name}=${encode(one)}`)),
  );
  return parts.length ? `?${parts.join("&")}` : "";
};

/** Return a path that ends with a name. Browsers normalize "." and "..", so these names cannot be requested. */
function path(prefix, name, parameters = {}) {
  if (name === "." || name === "..") throw new ApiError(400, `browsers cannot request the name "${name}"`);
  return `/v1/${prefix}/${encode(name)}${query(parameters)}`;
}

const put = (url, value) => request(url, { method: "PUT", body: toJson(value) });
const post = (url, value) => request(url, { method: "POST", body: toJson(value) });
const del = (url) => request(url, { method: "DELETE" });

/** Some routes report a failed `cas` as `false`. Turn that into the 409 of the others. */
function requireWritten({ value }) {
  if (value === false) throw new ApiError(409, "The record was changed in the meantime. Try again.");
}

/** Counts the writes whose `cas` the node did not confirm. Release 0.3.0 ignores it on the routes that use `countUnchecked`. */
export const unchecked = { count: 0 };

function countUnchecked(response) {
  if (!response.headers.has("X-Raftreg-CAS")) unchecked.count++;
  return response;
}

export const bytesOf = (base64) => Uint8Array.from(atob(base64 ?? ""), (character) => character.charCodeAt(0));

// Cluster.

export const status = () => request("/v1/raftreg/status?links");
export const datacenters = () => request("/v1/raftreg/datacenters?stale");
export const datacenterNames = () => request("/v1/catalog/datacenters", { isLocal: true, secret: "" });

/** Return {isUp, ageMs} for the link to the remote datacenter. The age is null if there is no copy. */
export async function copyState() {
  try {
    // Unlike /v1/raftreg/datacenters, a lookup needs no permission.
    const { headers } = await fromCopy("/v1/health/checks/consul");
    return { isUp: headers.get("X-Consul-KnownLeader") === "true", ageMs: Number(headers.get("X-Consul-LastContact")) };
  } catch (error) {
    if (error.isNoPath) return { isUp: false, ageMs: null };
    throw error;
  }
}

export const doctor = () => request("/v1/raftreg/doctor?findings");
export const activity = (filters) => request(`/v1/raftreg/activity${query(filters)}`);

/** Return the leader's view of the cluster, with that many of the latest metric samples. */
export async function cluster(samples) {
  const response = await request(`/v1/raftreg/cluster${query({ samples })}`);
  const ahead = (response.value?.ClockSkewSeconds ?? 0) * 1000;
  hostSkew = Math.abs(ahead) > HOST_SKEW_MS ? ahead : 0;
  return response;
}

// Catalog.

// These routes ignore `?dc=`.
const writeCatalog = (action, body) => put(`/v1/catalog/${action}`, { ...body, Datacenter: datacenter.name });

export const services = (names = []) => request(`/v1/raftreg/services${query({ name: names })}`);
export const copiedServices = () => fromCopy("/v1/catalog/services");
export const instances = (name) => lookup(path("health/service", name));
export const unhealthyInstances = async (name) =>
  ((await lookup(path("health/service", name, { filter: 'Checks.Status != "passing"' }))).value ?? []).filter(({ Checks }) => Checks.some((one) => one.Status !== "passing"));
export const explain = (name) => request(path("raftreg/explain", name));
export const nodes = () => lookup("/v1/catalog/nodes");
export const checksWithStatus = (state) => lookup(`/v1/health/state/${state}`);
export const nodeServices = (name) => lookup(path("catalog/node-services", name));
export const nodeChecks = (name) => lookup(path("health/node", name));
export const deregister = (node, id) => writeCatalog("deregister", { Node: node, ServiceID: id });

export const setWeight = (Node, Service, ID, Weight, cas) => put(`/v1/raftreg/weight${query({ cas })}`, { Node, Service, ID, Weight }).then(countUnchecked);

/** Enable or disable maintenance mode for an instance on any node, with the same check as the agent API. */
export function setMaintenance(node, id, isEnabled, reason) {
  const check = { Node: node, CheckID: MAINTENANCE + id, ServiceID: id };
  if (!isEnabled) return writeCatalog("deregister", { Node: node, CheckID: check.CheckID });
  const fields = { Name: "Service Maintenance Mode", Notes: reason, Status: "critical", Type: "maintenance" };
  return writeCatalog("register", { Node: node, SkipNodeUpdate: true, Check: { ...check, ...fields } });
}

// Traffic routing.

export const configEntry = (kind, name) => request(path(`config/${kind}`, name));
export const configEntries = (kind) => request(`/v1/config/${kind}`);
export const saveConfigEntry = (entry, cas) => put(`/v1/config${query({ cas })}`, entry).then(requireWritten);
export const deleteConfigEntry = (kind, name, cas) => del(path(`config/${kind}`, name, { cas })).then(requireWritten);

/** Inject a fault as `raftreg fault set` does: its key is held by a session, which deletes it on expiry. It replaces only the entry `previous`. */
export async function injectFault(service, fault, seconds, previous) {
  const Key = FAULTS + service.toLowerCase();
  const vacate = previous ? { Verb: "delete-cas", Key, Index: previous.ModifyIndex } : { Verb: "check-not-exists", Key };
  const TTL = `${Math.max(seconds, FAULT_TTL_MIN_S)}s`;
  const options = { Name: `raftreg fault ${service}`, TTL, Behavior: "delete", LockDelay: "0s", Checks: [] };
  const Session = (await put("/v1/session/create", options)).value.ID;
  const Value = btoa(JSON.stringify({ ...fault, Until: new Date(now() + seconds * 1000).toISOString() }));
  try {
    const errors = await transact([{ KV: vacate }, { KV: { Verb: "lock", Key, Value, Session } }]);
    if (errors) throw new ApiError(409, errors[0].What);
  } catch (error) {
    await destroySession(Session);
    throw error;
  }
  if (previous?.Session) await destroySession(previous.Session);
}

export async function clearFault(service) {
  const { value } = await key(FAULTS + service.toLowerCase());
  if (value) await del(path("kv", value.Key));
  if (value?.Session) await destroySession(value.Session);
}

// Intentions.

const exactIntention = (rule, cas) => `/v1/connect/intentions/exact${query({ source: rule.SourceName, destination: rule.DestinationName, cas })}`;

export const intentions = () => request("/v1/connect/intentions");
export const auditedDestinations = () => request(`/v1/config/service-intentions${query({ filter: 'Mode == "audit"' })}`);
export const intention = (rule) => request(exactIntention(rule));
export const createIntention = (values) => post("/v1/connect/intentions", values);
export const saveIntention = (rule, values, cas) => put(exactIntention(rule, cas), values).then(countUnchecked);
export const deleteIntention = (rule, cas) => del(exactIntention(rule, cas)).then(countUnchecked);

// Locks and sessions.

export const locks = () => request("/v1/raftreg/locks");
export const sessions = () => request("/v1/raftreg/sessions");
export const session = (id) => request(path("session/info", id));
export const destroySession = (id) => put(path("session/destroy", id));

/** Release a lock on behalf of its holder, and keep the key's value. */
export async function release({ Key, Session }) {
  const { value } = await key(Key);
  if (value?.Session !== Session) return null;
  const { Value, Flags, ModifyIndex } = value;
  const unchanged = { KV: { Verb: "check-index", Key, Index: ModifyIndex } };
  return transact([unchanged, { KV: { Verb: "unlock", Key, Value, Flags, Session } }]);
}

// Keys.

/** List the keys with a prefix. Unless `isFlat`, a subfolder is one name that ends with a slash. */
export const keys = (prefix, isFlat = false) =>
  request(`/v1/kv/${encode(prefix)}${query({ keys: "", ...(isFlat ? {} : { separator: "/" }) })}`);
export const tree = (prefix) => request(`/v1/kv/${encode(prefix)}?recurse`);
export const key = async (name) => {
  const { value, index } = await request(path("kv", name));
  return { value: value?.[0], index };
};
/** Write bytes or text. With `cas`, only if the key still has that index (0: does not exist). */
export const store = (name, body, { reason, ...parameters }) =>
  request(path("kv", name, parameters), { method: "PUT", body, reason }).then(({ value, index }) => ({ isStored: value, index }));
export const remove = (name, cas) => del(path("kv", name, { cas })).then(({ value }) => value);

/** Run a transaction. Return null, or its errors if it was rolled back. */
export async function transact(operations) {
  try {
    await put("/v1/txn", operations);
    return null;
  } catch (error) {
    if (!error.body?.Errors) throw error;
    // A denied operation is not a conflict that the caller could skip.
    if (error.missingPermission) throw Object.assign(error, { status: 403, message: error.body.Errors[0].What });
    return error.body.Errors;
  }
}

export const rules = () => request("/v1/raftreg/kv/rules");
export const saveRule = (prefix, rule, cas) => put(path("raftreg/kv/rules", prefix, { cas }), rule).then(countUnchecked);
export const history = (name) => request(path("raftreg/kv/history", name));
/** Read a key as an instance sees it, with the values of a running rollout. It does not count as a fetch. */
export const stagedKey = (name, instance) => request(path("raftreg/kv/value", name, { instance, peek: "" })).then(({ value }) => ({ value: value?.[0] }));
export const rollback = (Key, To, Why, UnchangedSince) => post("/v1/raftreg/kv/rollback", { Key, To, Why, UnchangedSince });
export const folderHistory = (prefix, limit) => request(path("raftreg/kv/history", prefix, { recurse: "", limit }));
export const folderDiff = (prefix, from, to) => request(path("raftreg/kv/diff", prefix, { recurse: "", from, to }));
export const previewRollback = (body) => post("/v1/raftreg/kv/rollback/preview", body);
export const rollbackFolder = (body) => post("/v1/raftreg/kv/rollback", body);
export const rollout = (id) => request(path("raftreg/kv/rollouts", id));
export const rollouts = (filter) => request(`/v1/raftreg/kv/rollouts${query(filter)}`);
/** `action` is "promote" or "abort". */
export const endRollout = (id, action) => post(`${path("raftreg/kv/rollouts", id)}/${action}`, {});

// ACLs. `kind` is "token", "policy" or "role".

export const aclSummary = () => request("/v1/raftreg/acl");
export const ownToken = () => request("/v1/acl/token/self?stale");
export const allowed = (permissions) => request(`/v1/raftreg/acl/allowed${query({ permission: permissions })}`);
export const aclList = (plural) => request(`/v1/acl/${plural}`);
export const aclRead = (kind, id) => request(path(`acl/${kind}`, id));
export const aclSave = (kind, id, record, cas) => put(id ? path(`acl/${kind}`, id, { cas }) : `/v1/acl/${kind}`, record).then(countUnchecked);
export const aclDelete = (kind, id, cas) => del(path(`acl/${kind}`, id, { cas })).then(countUnchecked);
export const missingPermissions = () => request("/v1/raftreg/acl/missing");
export const clearMissingPermissions = () => del("/v1/raftreg/acl/missing");

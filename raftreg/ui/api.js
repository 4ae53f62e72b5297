// All requests of the page. Names are encoded here, once.

const TOKEN = "raftreg token";

/** The token of this tab. It is sent as a header, and forgotten when the tab closes. */
export const token = {
  get: () => sessionStorage.getItem(TOKEN) ?? "",
  set: (text) => (text ? sessionStorage.setItem(TOKEN, text) : sessionStorage.removeItem(TOKEN)),
};

/** A request that got no answer (`status` 0), or one that refuses it. */
export class Refusal extends Error {
  constructor(status, text) {
    super(text);
    this.status = status;
  }

  get needsToken() {
    return this.status === 401 || this.status === 403;
  }
}

/** Return headers with the token. */
export const signed = () => (token.get() ? { "X-Consul-Token": token.get() } : {});

/** The ID of the check that keeps an instance in maintenance, before the ID of the instance. */
export const MAINTENANCE = "_service_maintenance:";
/** How many answers lacked what the token may not see. */
export const hidden = { count: 0 };
const SKEW_MS = 2000; // The header Date has whole seconds.
const HOST_SKEW_MS = 5000; // Within this, a node uses its own clock.
let skew = 0;
let hostSkew = 0; // how far the node's Date header is ahead of cluster time
/** The time of the cluster, which may differ from that of this computer. */
export const now = () => Date.now() + skew - hostSkew;
const PATIENCE_MS = 15_000;

/** Send a request. Return {value, index}, with undefined as the value of what does not exist. Throws Refusal. */
export async function ask(address, { method = "GET", body, hasText = false } = {}) {
  let response;
  let text;
  try {
    const signal = AbortSignal.timeout?.(PATIENCE_MS);
    response = await fetch(address, { method, body, headers: signed(), signal, cache: "no-store" });
    text = await response.text();
  } catch (error) {
    throw new Refusal(0, error.message);
  }
  if (response.headers.get("X-Consul-Results-Filtered-By-ACLs") === "true") hidden.count++;
  const ahead = Date.parse(response.headers.get("Date")) - Date.now();
  skew = Math.abs(ahead) > SKEW_MS ? ahead : 0;
  const index = Number(response.headers.get("X-Consul-Index"));
  if (response.status === 404 && method === "GET") return { value: undefined, index, text };
  if (!response.ok) throw new Refusal(response.status, text.trim() || response.statusText);
  return { value: text && !hasText ? JSON.parse(text) : text, index };
}

const encode = encodeURIComponent;
const query = (parameters) => {
  const parts = Object.entries(parameters).flatMap(([name, value]) =>
    (Array.isArray(value) ? value : [value]).map((one) => (one === "" ? name : `${name}=${encode(one)}`)),
  );
  return parts.length ? `?${parts.join("&")}` : "";
};

/** Return a path that ends with a name. A browser would resolve the names "." and "..", so nothing can be asked of them. */
function path(before, name, parameters = {}) {
  if (name === "." || name === "..") throw new Refusal(400, `browsers cannot ask for the name "${name}"`);
  return `/v1/${before}/${encode(name)}${query(parameters)}`;
}

const put = (address, body) => ask(address, { method: "PUT", body });
const json = (address, value) => put(address, JSON.stringify(value));

export const services = (names = []) => ask(`/v1/raftreg/services${query({ name: names })}`);
export const instances = (name) => ask(path("health/service", name));
export const checks = (name) => ask(path("health/checks", name));
export const explain = (name) => ask(path("raftreg/explain", name));
export const nodes = () => ask("/v1/catalog/nodes");
export const failing = () => ask("/v1/health/state/critical");
export const nodeServices = (name) => ask(path("catalog/node-services", name));
export const nodeChecks = (name) => ask(path("health/node", name));
export const locks = () => ask("/v1/raftreg/locks");
export const sessions = () => ask("/v1/raftreg/sessions");
export const session = (id) => ask(path("session/info", id));
/** The cluster as its leader sees it, with the samples of the last seconds. */
export async function cluster(samples) {
  const found = await ask(`/v1/raftreg/cluster${query({ samples })}`);
  const ahead = (found.value?.ClockSkewSeconds ?? 0) * 1000;
  hostSkew = Math.abs(ahead) > HOST_SKEW_MS ? ahead : 0;
  return found;
}
export const status = () => ask("/v1/raftreg/status");
/** Take a lock from its holder. The value of the key stays. */
export async function release({ Key, Session }) {
  const { value } = await key(Key);
  if (value?.Session !== Session) return null;
  const { Value, Flags, ModifyIndex } = value;
  const unchanged = { KV: { Verb: "check-index", Key, Index: ModifyIndex } };
  return transact([unchanged, { KV: { Verb: "unlock", Key, Value, Flags, Session } }]);
}

export const deregister = (node, id) => json("/v1/catalog/deregister", { Node: node, ServiceID: id });
/** Begin or end the maintenance of one instance, by the check that `/v1/agent/service/maintenance` uses too. */
export function maintain(node, id, isOn, reason) {
  const check = { Node: node, CheckID: MAINTENANCE + id, ServiceID: id };
  if (!isOn) return json("/v1/catalog/deregister", { Node: node, CheckID: check.CheckID });
  const fields = { Name: "Service Maintenance Mode", Notes: reason, Status: "critical", Type: "maintenance" };
  return json("/v1/catalog/register", { Node: node, SkipNodeUpdate: true, Check: { ...check, ...fields } });
}
export const endSession = (id) => put(path("session/destroy", id));

/** The names below a prefix; with `isFlat` all of them, else a folder as one name that ends with a slash. */
export const keys = (under, isFlat = false) =>
  ask(`/v1/kv/${encode(under)}${query({ keys: "", ...(isFlat ? {} : { separator: "/" }) })}`);
export const tree = (under) => ask(`/v1/kv/${encode(under)}?recurse`);
export const key = async (name) => {
  const { value, index } = await ask(path("kv", name));
  return { value: value?.[0], index };
};
/** Store bytes or text if the key has not changed since index `cas` (0: does not exist). Return whether it was stored. */
export const store = (name, value, { cas, flags }) =>
  put(path("kv", name, { cas, flags }), value).then(({ value: isStored, index }) => ({ isStored, index }));
export const remove = (name, cas) => ask(path("kv", name, { cas }), { method: "DELETE" }).then(({ value }) => value);
/** Do all operations or none. Return null, or what stands in the way of the first ones. */
export async function transact(operations) {
  try {
    await json("/v1/txn", operations);
    return null;
  } catch (error) {
    if (error.status !== 409) throw error;
    return JSON.parse(error.message).Errors;
  }
}

/** Return the bytes of a value as the API shows it. */
export const bytesOf = (base64) => Uint8Array.from(atob(base64 ?? ""), (character) => character.charCodeAt(0));

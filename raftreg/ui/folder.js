// Bulk operations on keys, in transactions: deleting a folder with undo, export and import.

import * as api from "./api.js";
import { parseJson, toJson } from "./json.js";

export const UNDO_MAX = 1000; // keys
const OPERATIONS_MAX = 128; // of a transaction
const BYTES_MAX = 300_000; // of values in base64

/** Split entries into batches that fit into a transaction. An oversized entry is a batch of its own. */
export function batches(entries) {
  const found = [];
  let size = Infinity;
  for (const entry of entries) {
    const own = (entry.Value?.length ?? 0) + 4 * entry.Key.length;
    if (size + own > BYTES_MAX || found.at(-1).length === OPERATIONS_MAX) {
      found.push([]);
      size = 0;
    }
    found.at(-1).push(entry);
    size += own;
  }
  return found;
}

/** Delete the entries that have not changed since they were read, and return them. */
export async function removeAll(entries) {
  const gone = [];
  for (let left = entries; left.length; ) {
    const batch = left.slice(0, OPERATIONS_MAX);
    const errors = await api.transact(
      batch.map(({ Key, ModifyIndex }) => ({ KV: { Verb: "delete-cas", Key, Index: ModifyIndex } })),
    );
    const changed = new Set((errors ?? []).map((error) => batch[error.OpIndex]));
    if (!errors) gone.push(...batch);
    left = [...(errors ? batch.filter((entry) => !changed.has(entry)) : []), ...left.slice(OPERATIONS_MAX)];
  }
  return gone;
}

/** Recreate the entries whose keys still do not exist, and return their number. */
export async function restoreAll(entries) {
  let count = 0;
  for (const batch of batches(entries)) {
    if (batch.length === 1) {
      const [{ Key, Value, Flags }] = batch;
      count += (await api.store(Key, api.bytesOf(Value), { cas: 0, flags: Flags })).isStored ? 1 : 0;
      continue;
    }
    const operations = batch.map(({ Key, Value, Flags }) => ({ KV: { Verb: "cas", Key, Value, Flags, Index: 0 } }));
    const errors = await api.transact(operations);
    const taken = new Set((errors ?? []).map((error) => batch[error.OpIndex]));
    if (errors) count += await restoreAll(batch.filter((entry) => !taken.has(entry)));
    else count += batch.length;
  }
  return count;
}

/** Serialize entries in the format of `raftreg kv export`. */
export const exportText = (entries) =>
  toJson(entries.map(({ Key, Flags, Value }) => ({ key: Key, flags: Flags, value: Value ?? "" })), "\t");

const isUint64 = (value) => (typeof value === "bigint" || Number.isSafeInteger(value)) && value >= 0 && value < 2n ** 64n;

/** Parse an export file. Return its entries, or null if any of it is invalid. */
export function parseExport(text) {
  try {
    const entries = parseJson(text).map(({ key, flags, value }) => ({ Key: key, Flags: flags ?? 0, Value: btoa(atob(value ?? "")) }));
    return entries.every(({ Key, Flags }) => typeof Key === "string" && Key && isUint64(Flags)) ? entries : null;
  } catch {
    return null;
  }
}

/**
 * Write the entries over `previous`, and call `onStored(batch)` after each batch.
 * Throws ApiError at the first batch that fails, with the status 409 if a key is no longer as in `previous`.
 */
export async function storeAll(entries, previous, onStored) {
  const indexes = new Map(previous.map((entry) => [entry.Key, entry.ModifyIndex]));
  const indexOf = (entry) => indexes.get(entry.Key) ?? 0;
  for (const batch of batches(entries)) {
    if (batch.length === 1) {
      const [entry] = batch;
      const { isStored } = await api.store(entry.Key, api.bytesOf(entry.Value), { cas: indexOf(entry), flags: entry.Flags });
      if (!isStored) throw new api.ApiError(409, `The key ${entry.Key} was changed in the meantime. Try again.`);
    } else {
      const errors = await api.transact(batch.map((entry) => ({ KV: { Verb: "cas", ...entry, Index: indexOf(entry) } })));
      if (errors) throw new api.ApiError(409, errors[0].What);
    }
    onStored(batch);
  }
}

// Keeps a form from overwriting a change that its user has not seen.

import * as api from "./api.js";
import { diffView } from "./editor.js";
import { toJson } from "./json.js";
import { html } from "./render.js";

const ATTEMPTS = 5;
const CAS_UNSUPPORTED = "cas needs feature level";
const HIDDEN_FIELDS = ["CreateIndex", "ModifyIndex", "Hash", "SecretID"];

const isSame = (a, b) => toJson(a) === toJson(b);
const isObject = (value) => Boolean(value) && typeof value === "object" && !Array.isArray(value);

/** Format a record for a diff, with one line for each field or list item. */
export function recordText(record) {
  const line = (field, item) => `${field}: ${typeof item === "string" ? item : toJson(item)}`;
  return Object.entries(record)
    .filter(([field]) => !HIDDEN_FIELDS.includes(field))
    .flatMap(([field, value]) => [value ?? []].flat().map((item) => line(field, item)))
    .join("\n");
}

/** Copy the changes from `base` to `theirs` into `mine`. Return the fields that both changed, which keep my value. */
export function mergeFields(mine, base, theirs) {
  const contested = [];
  for (const field of Object.keys({ ...base, ...theirs })) {
    if (isSame(theirs[field], base[field]) || isSame(theirs[field], mine[field])) continue;
    if (isSame(mine[field], base[field])) mine[field] = theirs[field];
    else if ([mine, base, theirs].every((one) => isObject(one[field]))) contested.push(...mergeFields(mine[field], base[field], theirs[field]));
    else contested.push(field);
  }
  return contested;
}

/** Return their list with my additions and removals. */
export function mergeLists(mine, base, theirs) {
  const retained = theirs.filter((item) => mine.includes(item) || !base.includes(item));
  const added = mine.filter((item) => !base.includes(item));
  return [...new Set([...retained, ...added])];
}

/**
 * Return the `guard` of a form that shows the record `loaded`, which is null if it does not exist yet.
 * `read()` fetches its current state, and `describe(record)` formats all that the form could overwrite.
 * `merge(base, theirs)` brings a concurrent change into the form's input, and returns the fields that both changed.
 */
export function conflictGuard(t, { loaded, read, describe = recordText, merge = () => [] }) {
  // What the user has last been shown, which may be a deletion.
  let seen = loaded;
  // The record that the form's input derives from.
  let base = loaded;
  let conflict = null;
  const textOf = (record) => (record ? describe(record) : "");

  async function writeAtIndex(write, current) {
    const uncheckedBefore = api.unchecked.count;
    try {
      await write(current?.ModifyIndex ?? 0, current);
    } catch (error) {
      if (!error.message.includes(CAS_UNSUPPORTED)) throw error;
      await write(undefined, current);
    }
    if (api.unchecked.count > uncheckedBefore) api.warnings.add(t.savedWithoutCas);
  }

  return {
    /**
     * Call `write(cas, record)`, which must fail with 409 unless the record has the index `cas`. Return false after a conflict.
     * The content decides, because an index also changes for other reasons: the intentions of a destination share one.
     */
    async save(write) {
      let current = await read();
      for (let attempt = 1; ; attempt++) {
        if (textOf(current) !== textOf(seen)) {
          conflict = { before: textOf(seen), after: textOf(current), isDeleted: !current, contested: current ? merge(base, current) : [] };
          seen = current;
          base = current ?? base;
          return false;
        }
        try {
          await writeAtIndex(write, current);
          return true;
        } catch (error) {
          if (error.status !== 409 || attempt === ATTEMPTS) throw error;
          const latest = await read();
          // If the record has not changed, the write was refused for another reason.
          if (isSame(latest, current)) throw error;
          current = latest;
        }
      }
    },

    draw: () => conflict && html`
      <div class="stack tight" role="alert" tabindex="-1" data-conflict>
        <p class="notice warning">${conflict.isDeleted ? t.recordDeleted : t.recordChanged}</p>
        ${diffView(t, conflict.before, conflict.after)}
        ${conflict.contested.length > 0 && html`<p class="notice critical" data-contested>${t.bothChanged(conflict.contested.join(", "))}</p>`}
      </div>`,
  };
}

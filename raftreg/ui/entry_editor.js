// The input for a configuration entry: percentages for the weights of a splitter, and JSON for everything else.

import * as api from "./api.js";
import { button } from "./components.js";
import { mergeFields } from "./conflicts.js";
import { editor } from "./editor.js";
import { parseJson, toJson } from "./json.js";
import { html } from "./render.js";

// The smallest step of a weight is 0.01.
const rounded = (weight) => Math.round(weight * 100) / 100;

/** `targetOf(split)` returns the label of a split. */
export function entryEditor({ t, refresh }, kind, initial, targetOf) {
  let text = toJson(initial, 2);
  // The percentages as typed, or null while the JSON is shown. Each edit also updates `text`.
  let percentages = percentagesInText();

  function parse() {
    try {
      return { entry: { ...parseJson(text) } };
    } catch (error) {
      return { error };
    }
  }

  function percentagesInText() {
    const splits = parse().entry?.Splits;
    const hasWeights = Array.isArray(splits) && splits.length > 1 && splits.every((split) => typeof split?.Weight === "number");
    return hasWeights ? splits.map((split) => String(split.Weight)) : null;
  }

  function setPercentage(position, input) {
    percentages[position] = input.value;
    if (percentages.length === 2 && input.validity.valid) percentages[1 - position] = String(rounded(100 - Number(input.value)));
    const { entry } = parse();
    entry.Splits = entry.Splits.map((split, index) => ({ ...split, Weight: Number(percentages[index]) }));
    text = toJson(entry, 2);
  }

  function toggle() {
    percentages = percentages ? null : percentagesInText();
    refresh();
  }

  const total = () => rounded(percentages.reduce((sum, typed) => sum + Number(typed), 0));
  const percentageField = (split, position) => html`
    <label class="percentage"><bdi>${targetOf(split)}</bdi>
      <input name=${`weight-${position}`} type="number" min="0" max="100" step="0.01" required .value=${percentages[position]}
        .oninput=${(event) => setPercentage(position, event.target)}> %</label>`;

  return {
    /** Throws ApiError if the input is invalid. */
    value() {
      const { entry, error } = parse();
      if (error) throw new api.ApiError(400, error.message);
      if (percentages && total() !== 100) throw new api.ApiError(400, t.splitsMustTotal);
      return entry;
    },

    /** See `mergeFields`. */
    merge(base, theirs) {
      const { entry } = parse();
      if (!entry) return [kind];
      const contested = mergeFields(entry, base, theirs);
      text = toJson(entry, 2);
      percentages &&= percentagesInText();
      return contested;
    },

    draw: () => [
      percentages
        ? [parse().entry.Splits.map(percentageField), html`<p class=${total() === 100 ? "muted" : "text-critical"} role="status">${t.splitTotal(total())}</p>`]
        : editor({ label: kind, text, format: "json", oninput: (typed) => (text = typed) }),
      percentagesInText() && html`<p>${button("toggle-json", percentages ? t.editAsJson : t.editAsPercentages, toggle, { kind: "small" })}</p>`,
    ],
  };
}

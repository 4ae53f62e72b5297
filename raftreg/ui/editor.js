// A text editor with line numbers and syntax highlighting, and the diff of two texts.
//
// The editor is a transparent <textarea> on top of the highlighted text, so typing, selection and undo are the browser's.

import * as api from "./api.js";
import { compareLines, hunks } from "./diff.js";
import { html } from "./render.js";
import { hasHiddenCharacters } from "./text.js";

// Longer texts are not highlighted, to keep typing responsive.
const HIGHLIGHT_MAX = 30_000;
const DIFF_LINES_MAX = 2000;
const HEX_BYTES_MAX = 16_384;
const STRING = String.raw`"(?:[^"\\\n]|\\.){0,2000}"`;
const LITERAL = String.raw`(?<![\w.:/-])(?:-?\d+(?:\.\d+)?(?:[eE][-+]?\d+)?|true|false|null)(?![\w.:/-])`;
const grammar = (key, comment) =>
  new RegExp(`(?<comment>${comment})|(?<key>${key})|(?<string>${STRING}|(?<!\\w)'[^'\\n]{0,2000}')|(?<literal>${LITERAL})`, "gm");
const HASH_COMMENT = String.raw`(?<!\S)#.*`;
const GRAMMARS = {
  json: grammar(String.raw`${STRING}(?=\s{0,80}:)`, "(?!)"),
  yaml: grammar(String.raw`(?<!\S)(?:[\w./][\w./-]{0,200}|${STRING})(?=:(?:\s|$))`, HASH_COMMENT),
  toml: grammar(String.raw`^\[[^\]\n]{1,200}\]+|(?<![\w.-])[\w.-]{1,200}(?= {0,80}=)`, HASH_COMMENT),
};

/** Split a text into [kind, text] tokens. `kind` is "key", "string", "literal", "comment", or "" for the rest. */
export function tokenize(format, text) {
  const tokens = [];
  let end = 0;
  for (const match of text.matchAll(GRAMMARS[format])) {
    const kind = Object.keys(match.groups).find((group) => match.groups[group] !== undefined);
    tokens.push(["", text.slice(end, match.index)], [kind, match[0]]);
    end = match.index + match[0].length;
  }
  return [...tokens, ["", text.slice(end)]];
}

/** Decode bytes as UTF-8, or return null if they are binary. */
export function textOf(bytes) {
  try {
    const text = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(bytes);
    return text.includes("\0") ? null : text;
  } catch {
    return null;
  }
}

function hexDump(bytes) {
  const lines = [];
  for (let at = 0; at < Math.min(bytes.length, HEX_BYTES_MAX); at += 16) {
    const row = [...bytes.subarray(at, at + 16)];
    const digits = row.map((byte) => byte.toString(16).padStart(2, "0")).join(" ");
    const ascii = row.map((byte) => (byte > 31 && byte < 127 ? String.fromCharCode(byte) : ".")).join("");
    lines.push(`${at.toString(16).padStart(6, "0")}  ${digits.padEnd(47)}  ${ascii}`);
  }
  return lines.join("\n");
}

/** The value of a key or a version as text, or in hexadecimal if it is binary. */
export const displayed = (version) => textOf(api.bytesOf(version?.Value)) ?? hexDump(api.bytesOf(version.Value));

/** Without `oninput`, the editor is read-only. */
export function editor({ label, text, format, oninput }) {
  // Escaped characters would shift the highlighted text against the field.
  const isHighlighted = format in GRAMMARS && text.length <= HIGHLIGHT_MAX && !hasHiddenCharacters(text);
  const lines = text.split("\n").length;
  const follow = ({ target }) => (target.previousElementSibling.scrollLeft = target.scrollLeft);
  return html`
    <div class=${isHighlighted ? "editor highlighted" : "editor"} style=${`--lines:${lines}`}>
      <pre class="line-numbers" aria-hidden="true">${Array.from({ length: lines }, (_, index) => index + 1).join("\n")}</pre>
      <pre class="tokens" aria-hidden="true">${isHighlighted && tokenize(format, text).map(([kind, token]) => (kind ? html`<span class=${`token-${kind}`}>${token}</span>` : token))}</pre>
      <textarea name="value" aria-label=${label} spellcheck="false" wrap="off" readonly=${!oninput} .defaultValue=${oninput ? "" : text} .value=${text}
        .oninput=${(event) => oninput(event.target.value)} .onscroll=${follow}></textarea>
    </div>`;
}

export function diffView(t, before, after) {
  // An empty value has no line that could be removed or added.
  const lines = hunks(compareLines(before, after).filter(([sign]) => (sign !== "-" || before) && (sign !== "+" || after)));
  const line = ([sign, content]) =>
    sign === "…"
      ? html`<div class="omitted">${t.unchangedLines(content)}</div>`
      : html`<div class=${sign === "+" ? "added" : sign === "-" ? "removed" : "same"}><span class="sign">${sign}</span>${content}</div>`;
  return html`<div class="diff" role="group" tabindex="0" aria-label=${t.changes}>${lines.slice(0, DIFF_LINES_MAX).map(line)}
    ${lines.length > DIFF_LINES_MAX && html`<div class="omitted">${t.more(lines.length - DIFF_LINES_MAX)}</div>`}</div>`;
}

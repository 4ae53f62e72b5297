// Parses user input, and displays it safely: characters that a browser would hide or reorder are escaped.

// Control, bidirectional and invisible characters, line separators, and halves of surrogate pairs. Tab and line feed stay.
const HIDDEN = /[\0-\x08\x0b-\x1f\x7f-\x9f\u00ad\u061c\u200b\u200e\u200f\u2028-\u202e\u2060-\u206f\ufeff\ufff9-\ufffb]|[\ud800-\udbff](?![\udc00-\udfff])|(?<![\ud800-\udbff])[\udc00-\udfff]/g;

const escaped = (character) => `\\u${character.charCodeAt(0).toString(16).padStart(4, "0")}`;

/** Return the text with hidden characters as `\u202e`. */
export const visible = (text) => String(text).replace(HIDDEN, escaped);

/** Like `visible`, but also escape line feeds and tabs, and show an empty name as a pair of quotes. */
export const shownName = (name) =>
  name === "" ? '""' : visible(name).replace(/[\n\t]/g, (character) => (character === "\n" ? "\\n" : "\\t"));

export const hasHiddenCharacters = (text) => text.search(HIDDEN) >= 0;

/** Return the text as a URL if it is a valid http or https URL, otherwise null. */
export function linkable(text) {
  if (!/^https?:\/\/[^\s]+$/i.test(text) || hasHiddenCharacters(text)) return null;
  try {
    return new URL(text).href;
  } catch {
    return null;
  }
}

const HOURS = { w: 168, d: 24 };

/** Convert the days and weeks of a duration. The API, like Consul's, has no unit above hours. */
export const inHours = (duration) =>
  duration.replace(/\s/g, "").replace(/(\d*\.?\d+)(d(?:ays?)?|w(?:eeks?)?)(?![a-z])/gi, (_, count, unit) => `${Number((count * HOURS[unit[0].toLowerCase()]).toFixed(6))}h`);

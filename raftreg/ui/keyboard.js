// Keyboard shortcuts. The help dialog lists them.

import { askToDiscard } from "./dialogs.js";

const AFTER_G_MS = 1500;
const isTyping = (element) => element?.matches?.("input, textarea, select");

/** Call `actions.go(letter)`, `actions.help()` and `actions.back()` as keys are pressed. */
export function listenToKeys(actions) {
  let pressedG = 0;
  document.addEventListener("keydown", (event) => {
    if (event.ctrlKey || event.metaKey || event.altKey || event.isComposing) return;
    // Browsers close a dialog on the second Escape, even if its cancel event is prevented.
    if (event.key === "Escape" && askToDiscard()) return event.preventDefault();
    if (document.querySelector("dialog[open]")) return;
    const focused = document.activeElement;
    if (event.key === "Escape") {
      if (isTyping(focused) && focused.tagName !== "TEXTAREA") focused.blur();
      else if (!isTyping(focused)) actions.back();
      return;
    }
    if (isTyping(focused)) return;
    const isGoing = Date.now() - pressedG < AFTER_G_MS;
    pressedG = 0;
    if (isGoing && actions.go(event.key)) return event.preventDefault();
    if (event.key === "g") pressedG = Date.now();
    else if (event.key === "?") actions.help();
    else if (event.key === "/") document.querySelector("main input[type=search]")?.focus();
    else if (event.key === "j") step(1);
    else if (event.key === "k") step(-1);
    else return undefined;
    return event.preventDefault();
  });
}

/** Focus the next or the previous row. If none has the focus, start with the first visible one. */
function step(direction) {
  const rows = [...document.querySelectorAll("main a.row, main .summary a")];
  const at = rows.indexOf(document.activeElement);
  const visible = rows.findIndex((row) => row.getBoundingClientRect().top >= 0);
  const next = rows[at < 0 ? Math.max(0, visible) : at + direction];
  next?.focus({ preventScroll: true });
  next?.scrollIntoView({ block: "nearest" });
}

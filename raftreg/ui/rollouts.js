// The banner of a running rollout, which the views of its service and of its keys show.

import * as api from "./api.js";
import { button, chip, infoNotice, link, name, viewUrl, withCode } from "./components.js";
import { openForm } from "./dialogs.js";
import { diffView, displayed } from "./editor.js";
import { html, keyed } from "./render.js";

const INSTANCES_SHOWN = 20;
const DIFFS_SHOWN = 10;
const POLL_MS = 2000;

export const runningRollouts = async (filter) => (await api.optional(api.rollouts(filter), [])).filter((one) => one.Status === "running");

/** Return a view's `tick`. Fetches cause no events, so the progress of running rollouts is polled. */
export function pollRollouts(filter, current, update) {
  let polledAt = 0;
  return () => {
    const before = current();
    if (!before.length || Date.now() - polledAt < POLL_MS) return null;
    polledAt = Date.now();
    // An event may have loaded a newer list meanwhile.
    return runningRollouts(filter).then((polled) => current() === before && update(polled));
  };
}

export function rolloutBanner(app, rollout, reload, { hasLink = true } = {}) {
  const { t, auth } = app;
  const disabled = rollout.Keys.filter((key) => !auth.mayWrite("key", key)).length > 0;
  const progress = rollout.Waiting && withCode(t.rolloutProgress(rollout.Waiting));

  /** Ask for confirmation, and show what changes for the instances that the action affects. */
  const end = (action) => () => app.run(async () => {
    const diffs = await Promise.all(rollout.Keys.slice(0, DIFFS_SHOWN).map(async (key) => {
      const [stored, staged] = (await Promise.all([api.key(key), api.stagedKey(key, rollout.Instances[0])])).map(({ value }) => displayed(value));
      return [html`<h3>${name(key)}</h3>`, action === "promote" ? diffView(t, stored, staged) : diffView(t, staged, stored)];
    }));
    const body = () => [html`<p>${t.confirmRollout[action]}</p>`, action === "promote" && infoNotice(progress), diffs, rollout.Keys.length > DIFFS_SHOWN && html`<p class="muted">${t.more(rollout.Keys.length - DIFFS_SHOWN)}</p>`];
    const submit = () => api.endRollout(rollout.ID, action).then(reload);
    openForm(app, { title: t[action], body, submit, label: t[action], kind: action === "abort" ? "danger" : "primary", isWide: true });
  });

  return keyed(rollout.ID, html`
    <div class="notice rollout" data-rollout=${rollout.ID}>
      <div><b>${t.rolloutRunning(rollout.Percent)}</b> ${link("service", rollout.Service)} ${rollout.Instances.slice(0, INSTANCES_SHOWN).map(chip)}
        <p>${rollout.Keys.map((key) => [link("key", key), " "])} <bdi>${[rollout.Who, rollout.Why].filter(Boolean).join(": ")}</bdi></p>
        ${progress && html`<p data-progress>${progress}</p>`}</div>
      <div class="actions">${hasLink && html`<a href=${viewUrl("rollout", { id: rollout.ID })}>${t.whichValue}</a>`}${button("promote", t.promote, end("promote"), { kind: "primary", disabled })}${button("abort", t.abort, end("abort"), { disabled })}</div>
    </div>`);
}

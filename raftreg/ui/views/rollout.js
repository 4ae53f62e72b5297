// One rollout: what it changes, and which instance has which value.

import * as api from "../api.js";
import { age, badge, button, card, chip, emptyList, infoNotice, instanceLink, link, name, pageHeader } from "../components.js";
import { diffView, displayed } from "../editor.js";
import { stateOf } from "../health.js";
import { addressOf } from "../instances.js";
import { html } from "../render.js";
import { rolloutBanner } from "../rollouts.js";
import { table } from "../tables.js";

const PAGE_SIZE = 100;
const DIFFS_MAX = 20;
// Fetches cause no events.
const POLL_MS = 2000;

/** Return {instance, target} for each instance, the chosen ones first. A target that is gone has no instance. */
function pairUp(instances, targets) {
  // Instances that share an ID have their address appended to it, after a tilde.
  const byId = new Map();
  for (const one of instances) {
    for (const id of new Set([one.Service.ID, one.Service.ID.replace(/~[^~]*$/, "")])) byId.get(id)?.push(one) ?? byId.set(id, [one]);
  }
  const chosen = targets.flatMap((target) => {
    const namesakes = target.Health === "gone" ? [] : (byId.get(target.ID) ?? []);
    const isAtAddress = ({ Service, Node }) => Service.ID === `${target.ID}~${target.Address}` || (Service.Address || Node.Address).toLowerCase() === target.Address;
    const matching = namesakes.length > 1 && target.Address ? namesakes.filter(isAtAddress) : namesakes;
    return matching.length ? matching.map((instance) => ({ instance, target })) : [{ target }];
  });
  const paired = new Set(chosen.map((row) => row.instance));
  return [...chosen, ...instances.filter((instance) => !paired.has(instance)).map((instance) => ({ instance }))];
}

export function rollout(app) {
  const { t, query, refresh } = app;
  // Undefined until loaded, and null if there is no such rollout.
  let record;
  let rows = [];
  let diffs = [];
  let loadedAt = Infinity;
  let limit = PAGE_SIZE;

  async function load() {
    loadedAt = Infinity;
    try {
      const { value } = await api.rollout(query.get("id") || "none");
      if (value?.Status === "running") {
        const withStored = async (change) => ({ change, stored: (await api.key(change.Key)).value });
        rows = pairUp((await api.instances(value.Service)).value ?? [], value.Targets);
        // A write to one of the keys aborts the rollout, so their values are read once.
        if (!diffs.length) diffs = await Promise.all(value.Changes.slice(0, DIFFS_MAX).map(withStored));
      }
      record = value ?? null;
    } finally {
      loadedAt = Date.now();
    }
  }

  function row({ instance, target }) {
    const value = !target ? "current" : target.Version === null ? "pending" : "new";
    return html`
      <tr data-instance=${instance?.Service.ID ?? target.Instance} data-value=${value}>
        <th scope="row" class="wrap">${instance ? instanceLink(record.Service, instance.Node.Node, instance.Service.ID, { isInService: true }) : name(target.Instance)}</th>
        <td class="wrap"><span class=${value === "new" ? "chip accent" : "chip"}>${t.rolloutValues[value]}</span>
          <span class="muted">${target?.FetchedAt && t.fetched(age(t, target.FetchedAt))}</span></td>
        <td>${instance ? badge(t, stateOf(instance.Checks)) : badge(t, "critical", t.gone)}</td>
        <td class="optional"><code>${instance ? addressOf(instance) : target.Address}</code></td>
      </tr>`;
  }

  const diff = ({ change, stored }) => html`
    <li><h3>${link("key", change.Key)} ${change.Delete && chip(t.versionKinds.delete)}</h3>${diffView(t, displayed(stored), displayed({ Value: change.Base64 }))}</li>`;

  const running = () => [
    rolloutBanner(app, record, load, { hasLink: false }),
    html`<div class="columns">
      ${card(t.instances, [
        table(t.instances, html`<thead><tr>${[t.instance, t.value, t.status].map((label) => html`<th scope="col">${label}</th>`)}<th scope="col" class="optional">${t.address}</th></tr></thead>`, rows.slice(0, limit).map(row)),
        rows.length > limit && html`<p class="card-body">${button("more", t.more(rows.length - limit), () => ((limit += PAGE_SIZE), refresh()))}</p>`,
      ])}
      ${card(t.currentToNew, html`<ul class="sections">${diffs.map(diff)} ${record.Keys.length > DIFFS_MAX && html`<li class="muted">${t.more(record.Keys.length - DIFFS_MAX)}</li>`}</ul>`)}
    </div>`,
  ];

  const ended = () => infoNotice([t.rolloutEnded[record.Status] ?? record.Status, record.Reason && ` ${t.rolloutReason(record.Reason)}`, record.Keys.map((key) => link("key", key))]);

  return {
    title: t.rolloutTitle,
    filters: [["kind", "rollout"]],
    load,
    change: load,
    tick: () => record?.Status === "running" && Date.now() - loadedAt > POLL_MS && load(),
    draw: () => html`
      <div class="view">
        ${pageHeader([record && [link("service", record.Service), html`<span class="separator"> / </span>`], t.rolloutTitle])}
        ${record === null && html`<div class="card">${emptyList(app, t.noSuchRollout)}</div>`}
        ${record && (record.Status === "running" ? running() : ended())}
      </div>`,
  };
}

// The summaries of all services, kept up to date by refetching only those that changed.

import * as api from "./api.js";
import { BUILT_IN_SERVICE, SYNC_SERVICE } from "./components.js";
import { summarize } from "./health.js";
import { html } from "./render.js";
import { runningRollouts } from "./rollouts.js";

// Services per request: their names must fit into the URL.
const BATCH = 100;
// With more changed services than this, the whole list is fetched again.
const CHANGED_MAX = 500;
const CONCURRENCY = 4;

export const CATALOG_FILTERS = [["kind", "service"], ["kind", "check"], ["kind", "node"], ["kind", "config"], ["kind", "rollout"]];

/** Summarize this node's copy of a remote catalog, which has no route for that. */
async function summarizeCopy() {
  const { value, index } = await api.copiedServices();
  const summary = async ([Name, Tags]) => {
    const instances = (await api.instances(Name)).value ?? [];
    return { Name, Tags, Nodes: instances.map(({ Node }) => Node.Node), Index: index, Gone: !instances.length, ...summarize(instances) };
  };
  const [services, rows] = [Object.entries(value), []];
  while (services.length) rows.push(...(await Promise.all(services.splice(0, CONCURRENCY).map(summary))));
  return rows;
}

/** Call `onUpdate(rows, builtIn)` after each change. `builtIn` is the row of the built-in service, which `rows` omits. */
export function serviceList(onUpdate) {
  const rows = new Map();
  // A copy does not change while its link is down, so it is summarized once per outage.
  let copied = null;
  // By lowercase service name.
  let splits = new Map();
  let inRollout = new Set();

  function merge(summaries) {
    for (const row of summaries ?? []) {
      if (row.Gone) rows.delete(row.Name);
      else rows.set(row.Name, row);
    }
    list.names = [...rows.keys()];
    onUpdate([...rows.values()].filter((row) => row.Name !== BUILT_IN_SERVICE), rows.get(BUILT_IN_SERVICE));
  }

  async function loadMarks() {
    const [splitters, rollouts] = await Promise.all([api.optional(api.configEntries("service-splitter"), []), runningRollouts({})]);
    splits = new Map(splitters.map(({ Name, Splits }) => [Name.toLowerCase(), Splits.map((split) => split.Weight).filter(Boolean)]));
    inRollout = new Set(rollouts.map((rollout) => rollout.Service.toLowerCase()));
  }

  const list = {
    names: [],

    async load() {
      const live = () => api.services().then(({ value }) => ((copied = null), value));
      const summaries = await (api.datacenter.isRemote() ? api.liveOrCopy(live, async () => (copied ??= await summarizeCopy())) : live());
      if (!api.datacenter.isLinkDown()) copied = null;
      rows.clear();
      merge(summaries);
      await loadMarks();
    },

    async change(changes) {
      const names = new Set(changes.map((one) => one.Service).filter(Boolean));
      const nodes = new Set(changes.filter((one) => ["node", "check"].includes(one.Kind) && !one.Service).map((one) => one.Node));
      for (const row of nodes.size ? rows.values() : []) if (row.Nodes.some((node) => nodes.has(node))) names.add(row.Name);
      copied = null;
      if (names.size > CHANGED_MAX || names.has(SYNC_SERVICE)) return list.load();
      const all = [...names];
      for (let at = 0; at < all.length; at += BATCH) merge((await api.services(all.slice(at, at + BATCH))).value);
      if (changes.some((one) => one.Kind === "config" || one.Kind === "rollout")) await loadMarks();
    },

    /** Labels for a service whose traffic is split, or whose configuration is being rolled out. */
    marks(t, { Name }) {
      const weights = splits.get(Name.toLowerCase()) ?? [];
      const largest = Math.max(...weights);
      return [
        weights.length > 1 && html`<span class="chip accent" data-mark="canary">${largest > 50 ? t.canary(100 - largest) : t.split(weights)}</span>`,
        inRollout.has(Name.toLowerCase()) && html`<span class="chip accent" data-mark="rollout">${t.rollout}</span>`,
      ];
    },
  };
  return list;
}

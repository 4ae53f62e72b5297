// Fetches the failing instance of each unhealthy service that is on screen.

import * as api from "./api.js";
import { instanceLabel } from "./components.js";
import { STATES, countsOf, isMaintenance, stateOf } from "./health.js";
import { addressOf } from "./instances.js";
import { html } from "./render.js";

const CONCURRENCY = 4;
// A longer ID, as Eureka clients have, would leave no room for the cause.
const LABEL_MAX = 24;

export function failingChecks(refresh) {
  // By service name: {index, instance, state, check}.
  const cache = new Map();
  let wanted = new Map();
  let isFetching = false;

  async function fetchWanted() {
    if (isFetching) return;
    isFetching = true;
    // Let the current render add all of its rows first.
    await null;
    while (wanted.size) {
      const rows = [...wanted.values()].slice(0, CONCURRENCY);
      for (const row of rows) wanted.delete(row.Name);
      await Promise.all(rows.map(fetchOne));
      refresh();
    }
    isFetching = false;
  }

  async function fetchOne(row) {
    try {
      const failing = (await api.unhealthyInstances(row.Name)).map((instance) => ({ instance, state: stateOf(instance.Checks) }));
      const [worst] = failing.sort((a, b) => STATES.indexOf(a.state) - STATES.indexOf(b.state));
      const isCause = (check) => (worst.state === "maintenance" ? isMaintenance(check) : stateOf([check]) === worst.state);
      cache.set(row.Name, { index: row.Index, ...worst, check: worst?.instance.Checks.find(isCause) });
    } catch (error) {
      if (!(error instanceof api.ApiError)) throw error;
      // The row is shown without a reason.
      cache.set(row.Name, { index: row.Index });
    }
  }

  return {
    /** Call before each render, to drop pending rows that are no longer visible. */
    begin: () => (wanted = new Map()),
    /** Name the worst instance of a service and its failing check, once they are loaded. */
    describe(t, row) {
      const { index, instance, state, check } = cache.get(row.Name) ?? {};
      if (index !== row.Index) {
        wanted.set(row.Name, row);
        fetchWanted();
      }
      if (!check) return null;
      const others = countsOf(row)[state] - 1;
      const output = (check.Output || check.Notes).trim().split("\n")[0];
      const label = instanceLabel(row.Name, instance.Service.ID);
      const subject = [label.length > LABEL_MAX && instance.Service.Port ? addressOf(instance) : label, others > 0 && t.andOthers(others)].filter(Boolean).join(" ");
      const text = `${subject}: ${[check.Host && t.onHost(check.Host), state !== "maintenance" && (check.Name || check.CheckID), output].filter(Boolean).join(" · ") || t.statuses[state]}`;
      return html`<span class="reason" title=${text}>${text}</span>`;
    },
  };
}

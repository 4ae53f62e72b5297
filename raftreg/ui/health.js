// How bad it is: the state of an instance, and the health of a service.

import { worstStatus } from "./components.js";

/** The health of a service, worst first. */
export const HEALTHS = ["down", "degraded", "unverified", "maintenance", "healthy"];
/** The states of an instance, worst first. "unverified" is a passing pod whose Kubernetes sync has failed. */
export const STATES = ["critical", "warning", "unverified", "maintenance", "passing"];

export const isMaintenanceId = (id) => /^_(service_maintenance:|node_maintenance($|~))/.test(id);
export const isMaintenance = (check) => check.Status === "critical" && isMaintenanceId(check.CheckID);

/** An instance in maintenance is expected to fail its other checks too. */
export const stateOf = (checks) => (checks.some(isMaintenance) ? "maintenance" : worstStatus(checks));

/** Count entries of /v1/health/service as /v1/raftreg/services does: `Critical` includes `Maintenance`, and `Passing` includes `Unknown`. */
export function summarize(instances, state = (instance) => stateOf(instance.Checks)) {
  const states = instances.map(state);
  const count = (...some) => states.filter((one) => some.includes(one)).length;
  return {
    Passing: count("passing", "unverified"), Unknown: count("unverified"), Warning: count("warning"),
    Critical: count("critical", "maintenance"), Maintenance: count("maintenance"),
  };
}

/** The number of instances in each state. */
export const countsOf = ({ Passing, Warning, Critical, Maintenance = 0, Unknown = 0 }) =>
  ({ passing: Passing - Unknown, unverified: Unknown, maintenance: Maintenance, warning: Warning, critical: Critical - Maintenance });

export const instanceCount = (row) => row.Passing + row.Warning + row.Critical;
export const availableCount = (row) => row.Passing + row.Warning;

export function healthOf(row) {
  const { critical, warning, unverified, maintenance } = countsOf(row);
  if (critical && !availableCount(row)) return "down";
  if (critical || warning) return "degraded";
  return unverified ? "unverified" : maintenance ? "maintenance" : "healthy";
}

/** A sort key that puts the worst health first, then the smallest share of available instances. */
export const severity = (row) => HEALTHS.indexOf(healthOf(row)) * 2 + availableCount(row) / instanceCount(row);

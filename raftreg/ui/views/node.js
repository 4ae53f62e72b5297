// One node: its checks, its metadata, and the instances registered on it.

import * as api from "../api.js";
import { BUILT_IN_SERVICE, badge, card, checkItem, chip, emptyList, hostPort, instanceLink, isNodeCheck, metadata, name, pageHeader, viewUrl } from "../components.js";
import { STATES, stateOf } from "../health.js";
import { html, keyed } from "../render.js";
import { table, tableHeader } from "../tables.js";

const isPod = (service) => Boolean(service.Meta?.["kubernetes-service"]);

export function node(app) {
  const { t, query, membership } = app;
  const nodeName = query.get("name") ?? "";
  // Undefined until loaded, and null if there is no such node.
  let record;
  let checks = [];
  // The instances with their status, failing ones first.
  let services = [];

  function line({ service, status }) {
    return keyed(service.ID, html`
      <tr data-service=${service.Service} data-instance=${service.ID} data-state=${status}>
        <td class="wrap"><a class="row" href=${viewUrl("service", { name: service.Service })}>${name(service.Service)}</a></td>
        <td>${badge(t, status)}</td><td class="wrap">${instanceLink(service.Service, nodeName, service.ID, { isInService: true })}</td>
        <td><code>${hostPort(service.Address || record.Node.Address, service.Port)}</code></td><td>${service.Tags?.map(chip)}</td>
      </tr>`);
  }

  /** All pods of a node share one Kubernetes sync, so the verdict on one passing pod holds for all. */
  async function hasFailedSync(instances, failing) {
    const failingIds = new Set(failing.map((check) => check.ServiceID));
    const pod = instances.find((service) => isPod(service) && !failingIds.has(service.ID));
    const explained = pod && (await api.optional(api.explain(pod.Service)));
    return explained?.Instances?.some((one) => one.Node === record.Node.Node && one.Verdict === "unknown");
  }

  /** Any member may store a host's checks, and only a lookup shows to which instances they apply. */
  async function failingHostChecks() {
    const lists = await Promise.all(["critical", "warning"].map((status) => api.checksWithStatus(status)));
    if (!lists.some(({ value }) => value.some((check) => check.Host && !check.ServiceID))) return [];
    const unhealthy = (await api.services()).value.filter((row) => row.Critical + row.Warning > 0 && row.Nodes.includes(record.Node.Node));
    const instances = (await Promise.all(unhealthy.map((row) => api.unhealthyInstances(row.Name)))).flat();
    return instances
      .filter(({ Node }) => Node.Node === record.Node.Node)
      .flatMap(({ Service, Checks }) => Checks.filter((check) => check.Host && check.Status !== "passing").map((check) => ({ ...check, ServiceID: Service.ID })));
  }

  async function load() {
    const [listed, health] = await Promise.all([api.nodeServices(nodeName), api.nodeChecks(nodeName)]);
    record = listed.value?.Node ? listed.value : null;
    checks = health.value ?? [];
    const failing = checks.filter((one) => one.Status !== "passing" && (one.ServiceID || !one.Host));
    if (record) failing.push(...(await failingHostChecks()));
    const isUnverified = await hasFailedSync(record?.Services ?? [], failing);
    const statusOf = (service) => {
      const status = stateOf(failing.filter((one) => one.ServiceID === service.ID || !one.ServiceID));
      return status === "passing" && isUnverified && isPod(service) ? "unverified" : status;
    };
    services = (record?.Services ?? [])
      .filter((service) => service.Service !== BUILT_IN_SERVICE)
      .map((service) => ({ service, status: statusOf(service) }))
      .sort((a, b) => STATES.indexOf(a.status) - STATES.indexOf(b.status));
  }

  return {
    title: nodeName,
    filters: [["node", nodeName]],
    load,
    change: load,
    draw() {
      const own = checks.filter(isNodeCheck);
      const header = tableHeader([t.service, t.status, t.instance, t.address, t.tags]);
      const meta = metadata(Object.fromEntries(Object.entries(record?.Node.Meta ?? {}).filter(([, value]) => value)));
      return html`
        <div class="view">
          ${pageHeader(name(nodeName), record && [badge(t, membership.hasFailed(nodeName) ? "critical" : stateOf(own)), html`<code>${record.Node.Address}</code>`])}
          ${record === null && html`<div class="card">${emptyList(app, t.noSuchNode)}</div>`}
          ${record && card(t.services, services.length ? table(t.services, header, services.map(line)) : emptyList(app, t.noServicesOnNode))}
          ${own.length > 0 && card(t.checks, html`<ul class="checks card-body">${own.map((check) => checkItem(t, check, stateOf([check])))}</ul>`)}
          ${meta && card(t.metadata, html`<div class="card-body">${meta}</div>`)}
        </div>`;
    },
  };
}

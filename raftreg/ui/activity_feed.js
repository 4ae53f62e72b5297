// A list of recent changes: loaded from the node's buffer, then extended from the event stream.

import * as api from "./api.js";
import { BUILT_IN_CHECK, BUILT_IN_SERVICE, MEMBER_CHECK, age, badge, clock, dateTime, emptyList, instanceLink, link, name, viewUrl } from "./components.js";
import { isMaintenanceId } from "./health.js";
import { icon } from "./icons.js";
import { html } from "./render.js";

const ICONS = { service: "services", check: "activity", node: "nodes", key: "keys", session: "locks", intention: "intentions", election: "cluster" };

/** Registrations of checks are implied by their instance's, and built-in records only matter when they fail. */
function isNotable(event) {
  if (event.Service === BUILT_IN_SERVICE) return event.CheckID === MEMBER_CHECK;
  // Intentions have events of their own.
  if (event.Kind !== "check") return event.ConfigKind !== "service-intentions";
  if (event.Action === "delete") return isMaintenanceId(event.CheckID);
  return event.Was ? event.Was !== event.Status : event.Status !== "passing";
}

/** `filters` are the parameters of /v1/raftreg/activity, and `matches(change)` is the same filter for the stream. */
export function activityFeed(filters, matches = () => true, limit = 200) {
  const feed = {
    /** Newest first. Null until loaded. */
    events: null,
    async load() {
      feed.events = (await api.activity({ ...filters, limit })).value ?? [];
    },
    add(changes) {
      if (!feed.events) return;
      const newest = feed.events[0]?.Index ?? 0;
      const isNew = (change) => change.Index > newest && matches(change) && !(change.Status && change.Status === change.Was);
      // Like the server, list only the last change of each key.
      const listed = new Set();
      const isLast = ({ Key }) => filters.key || Key === undefined || (!listed.has(Key) && listed.add(Key));
      feed.events = [...changes.filter(isNew).reverse(), ...feed.events].filter(isLast).slice(0, limit);
    },
  };
  return feed;
}

/** Merge the cluster's elections into a list of events. */
export const withElections = (events, elections) =>
  [...events, ...elections.map((election) => ({ ...election, Kind: "election" }))].sort((a, b) => (b.Time ?? "").localeCompare(a.Time ?? ""));

/** Return the subject of an event, and what happened to it. */
function describe(t, event, options) {
  const isDeleted = event.Action === "delete";
  const instance = (id) => instanceLink(event.Service, event.Node, id, options);
  switch (event.Kind) {
    case "election":
      return [html`<a href=${viewUrl("cluster")}>${name(event.Leader)}</a>`, t.events.elected(event.Term, event.GapMs)];
    case "service":
      return [instance(event.ID), isDeleted ? t.events.deregistered : t.events.registeredOrUpdated];
    case "node":
      return [link("node", event.Node), isDeleted ? t.events.deregistered : t.events.registered];
    case "check": {
      // The ID of a host's check ends with its address.
      const machine = event.CheckID.includes("~") ? name(t.onHost(event.CheckID.split("~").at(-1))) : link("node", event.Node);
      const subject = event.Service && event.Service !== BUILT_IN_SERVICE ? instance(event.ServiceID) : machine;
      if (event.CheckID === MEMBER_CHECK) return [subject, [t.events.changedTo, " ", badge(t, isDeleted ? "passing" : "critical")]];
      if (isMaintenanceId(event.CheckID)) return [subject, isDeleted ? t.events.maintenanceEnded : t.events.maintenanceStarted];
      // The default check IDs only repeat the subject.
      const isNamed = event.CheckID !== BUILT_IN_CHECK && event.CheckID !== `service:${event.ServiceID}`;
      return [subject, [t.events.changedTo, " ", badge(t, event.Status), " ", isNamed && html`<bdi class="muted">${event.CheckID}</bdi>`]];
    }
    case "key":
      if (event.Key === undefined) return [name(event.Under), t.deletedKeys(event.Count)];
      return [link("key", event.Key), isDeleted ? t.events.deleted : event.Session ? t.events.locked : t.events.written(event.Size)];
    case "session":
      return [html`<a href=${viewUrl("locks")}>${name(event.Name || event.ID)}</a>`, isDeleted ? t.events.sessionEnded : t.events.sessionCreated];
    case "intention": {
      const subject = html`<a href=${viewUrl("intentions")}>${name(`${event.Source} → ${event.Destination}`)}</a>`;
      return [subject, isDeleted ? t.events.deleted : [t.events.changedTo, " ", badge(t, event.Allowed ? "passing" : "critical", t.intentionActions[event.Allowed ? "allow" : "deny"])]];
    }
    case "rollout":
      return [link("service", event.Service), `${t.events.rollout[event.Status] ?? event.Status}${event.Reason ? `: ${event.Reason}` : ""}`];
    default:
      return [name(event.Name ?? event.Prefix ?? event.ID ?? ""), t.events.other(t.eventKinds[event.Kind] ?? event.Kind, isDeleted)];
  }
}

function item(t, event, options) {
  const [subject, text] = describe(t, event, options);
  const author = [event.Who, event.Why].filter(Boolean).join(": ");
  return html`
    <li data-event=${event.Kind}>
      <span class=${`event-icon ${event.Kind !== "check" ? "" : isMaintenanceId(event.CheckID) ? "maintenance" : (event.Status ?? "")}`}>${icon(ICONS[event.Kind] ?? "file")}</span>
      <span class="event-text">${subject} <span>${text}</span> ${author && html`<span>· <bdi>${author}</bdi></span>`}</span>
      ${event.Time && html`<time datetime=${event.Time} title=${dateTime(t, event.Time)}><span class="clock">${clock(t, event.Time)}</span> ${t.ago(age(t, event.Time))}</time>`}
    </li>`;
}

/** `options` are those of `instanceLink`. */
export function timeline(app, events, limit, options) {
  const { t } = app;
  const shown = events?.filter(isNotable).slice(0, limit);
  return shown?.length === 0 ? emptyList(app, t.noActivity) : html`<ol class="timeline">${shown?.map((event) => item(t, event, options))}</ol>`;
}

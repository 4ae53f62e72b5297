// The event stream as a timeline, filtered by kind, text, service or key.

import { activityFeed, timeline, withElections } from "../activity_feed.js";
import { infoNotice, pageHeader, searchField, viewUrl } from "../components.js";
import { html } from "../render.js";

const KINDS = ["", "service", "check", "key", "session", "intention", "election"];
const LIMIT = 300;
const SEARCHED = ["Service", "ID", "ServiceID", "Node", "Key", "Under", "Name", "Leader", "Who", "Why", "Source", "Destination"];

export function activity(app) {
  const { t, query, membership, replace } = app;
  const filter = Object.fromEntries(["kind", "service", "key", "q"].map((name) => [name, query.get(name) ?? ""]));
  if (!KINDS.includes(filter.kind)) filter.kind = "";
  const { kind, service, key } = filter;
  const selection = { ...(kind && kind !== "election" && { kind }), ...(service && { service }), ...(key && { key }) };
  const feed = activityFeed(selection, (change) => !key || change.Key === key, LIMIT);

  const matches = (event) =>
    (!kind || event.Kind === kind) && SEARCHED.some((field) => event[field]?.toLowerCase().includes(filter.q.toLowerCase()));
  const tab = (one) =>
    html`<a href=${viewUrl("activity", { ...filter, kind: one })} aria-current=${one === kind ? "true" : null}>${t.eventKinds[one]}</a>`;
  const search = (q) => replace(viewUrl("activity", Object.assign(filter, { q })));

  return {
    title: t.activity,
    filters: Object.entries(selection).map(([name, value]) => [name === "key" ? "under" : name, value]),
    load: feed.load,
    change: feed.add,
    draw() {
      const events = feed.events && withElections(feed.events, service || key ? [] : membership.cluster.Elections);
      return html`
        <div class="view">
          ${pageHeader(t.activity, html`<div class="tabs">${KINDS.map(tab)}</div>`, searchField(t.searchActivity, filter.q, search))}
          ${infoNotice((service || key) && [t.onlyActivityOf(service || key), html`<a href=${viewUrl("activity")}>${t.showAll}</a>`])}
          <div class="card full-timeline">${timeline(app, events?.filter(matches), LIMIT)}</div>
        </div>`;
    },
  };
}

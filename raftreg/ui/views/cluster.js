// Raft at work: the members and their replication, elections, and charts of the last minutes.

import * as api from "../api.js";
import { lineChart, timeAxis } from "../chart.js";
import { age, badge, card, clock, empty, name, pageHeader, withCode } from "../components.js";
import { memberStatus } from "../membership.js";
import { raftDiagram } from "../raft_diagram.js";
import { html, keyed } from "../render.js";
import { table, tableHeader } from "../tables.js";

// The node takes one sample per second.
const SAMPLES_MAX = 900;
// Samples that are fetched twice, to verify that none is missing.
const OVERLAP = 3;
const STATUS_INTERVAL_MS = 5000;
const ELECTION_SHOWN_MS = 2500;
const ELECTIONS_SHOWN = 7;
const LINK_STATUSES = { up: "passing", copying: "warning", down: "critical" };

export function cluster(app) {
  const { t, refresh, membership } = app;
  const { colourOf } = membership;
  // This node's own view.
  let status = null;
  let statusAt = 0;
  let links = [];
  let samples = [];
  let loadedAt = 0;
  let isLoading = false;
  let cursor = null;

  async function load() {
    const missing = Math.min(SAMPLES_MAX, Math.ceil((Date.now() - loadedAt) / 1000) + OVERLAP);
    loadedAt = Date.now();
    isLoading = true;
    try {
      const { Samples, ...view } = (await api.cluster(missing)).value;
      membership.update(view);
      const overlap = samples.findIndex((sample) => sample.Time === Samples[0]?.Time);
      if (overlap >= 0) samples = [...samples.slice(0, overlap), ...Samples].slice(-SAMPLES_MAX);
      // A new leader has its own samples.
      else samples = missing === SAMPLES_MAX ? Samples : (await api.cluster(SAMPLES_MAX)).value.Samples;
      const isStale = !status || status.Leader !== view.Leader || Date.now() - statusAt > STATUS_INTERVAL_MS;
      // The request needs operator:read, so it is not repeated every second while it yields nothing.
      if (isStale || links.length > 0) links = await api.optional(api.datacenters(), []);
      if (isStale) [status, statusAt] = [(await api.status()).value, Date.now()];
    } finally {
      isLoading = false;
    }
  }

  /** The elections with their start time, and the end of their term. */
  function terms() {
    const { Elections } = membership.cluster;
    return Elections.map((election, index) => {
      const next = Elections[index + 1];
      return { ...election, start: Date.parse(election.Time), end: next ? Date.parse(next.Time) - (next.GapMs ?? 0) : Infinity };
    });
  }

  const nodeLabel = (node) => html`<span class=${`node-label ${colourOf(node)}`}><i></i>${name(node)}</span>`;
  const time = (value) => clock(t, value);

  function diagram() {
    const { Leader, Members } = membership.cluster;
    const last = terms().at(-1);
    const isElecting = !Leader || (last?.Before && api.now() - last.start < ELECTION_SHOWN_MS);
    const phase = isElecting ? "electing" : samples.slice(-2).some((sample) => sample.Writes > 0) ? "replicating" : "idle";
    const voters = Members.filter((member) => member.Role === "voter");
    const key = (kind) => html`<span><i class=${`key-${kind}`}></i>${t.packets[kind]}</span>`;
    return card(t.replication, [
      raftDiagram(app, phase),
      html`<div class=${`legend ${colourOf(Leader)}`}>${["entry", "ack", "vote"].map(key)}</div>`,
    ], html`<span class="muted">${t.quorum(voters.filter((member) => member.Alive).length, voters.length, Math.floor(voters.length / 2) + 1)}</span>`);
  }

  function elections() {
    const row = (one) => keyed(one.Term, html`
      <tr><td>${t.number(one.Term)}</td><td>${nodeLabel(one.Leader)}</td><td class="muted">${one.Before ?? "–"}</td>
        <td>${one.GapMs === null ? "–" : html`<b>${t.ms(one.GapMs)}</b>`}</td><td class="muted">${time(one.Time)}</td></tr>`);
    const rows = terms().slice(-ELECTIONS_SHOWN).reverse().map(row);
    return html`<div class="elections">${card(t.elections, rows.length ? table(t.elections, tableHeader(t.electionColumns), rows) : empty(t.noLeader))}</div>`;
  }

  function history() {
    if (samples.length < 2) return null;
    const times = samples.map((sample) => Date.parse(sample.Time));
    const [from, to] = [times[0], times.at(-1)];
    const shown = terms().filter((term) => term.end > from && term.start < to);
    const percent = (value) => (100 * (Math.min(to, Math.max(from, value)) - from)) / (to - from);
    const span = (term) => keyed(term.Term, html`
      <li class=${colourOf(term.Leader)} title=${`${term.Leader}, ${t.term(term.Term)}`} style=${`left:${percent(term.start)}%;width:${percent(term.end) - percent(term.start)}%`}>
        ${term.GapMs !== null && term.start > from && html`<small>${t.ms(term.GapMs)}</small>`}<span><b>${term.Leader}</b> ${t.term(term.Term)}</span>
      </li>`);

    // One line per term, in the colour of its leader. Each starts at the last point of the previous one.
    const byLeader = (field, isDashed) => (shown.length ? shown : [{}]).map((term, index) => {
      const [start, end] = [index ? term.start - 1000 : from, shown[index + 1]?.start ?? to];
      const points = samples.map((sample, at) => [times[at], sample[field]]).filter(([at]) => at >= start && at <= end);
      return { colour: colourOf(term.Leader), isDashed, points };
    });
    const current = cursor === null ? samples.at(-1) : (samples[times.findIndex((at) => at >= cursor - 500)] ?? samples.at(-1));
    const members = membership.cluster.Members.map((member) => member.Name).sort();
    const legend = [members.map(nodeLabel), html`<span><i class="key-election"></i>${t.election}</span>`];
    const marks = shown.map((term) => term.start).filter((start) => start > from);
    const shared = { from, to, marks, cursor, legend, clock: time, number: t.number, onCursor: (at) => ((cursor = at), refresh()) };
    const lagOf = (member) => ({ colour: colourOf(member), points: samples.map((sample, at) => [times[at], sample.Lags?.[member]]) });
    return [
      card(t.leadership, html`<div class="card-body"><ol class="terms">${shown.map(span)}</ol>${timeAxis(from, to, time)}</div>`, html`<span class="muted">${t.leadershipHint}</span>`),
      html`<div class="charts">
        ${lineChart({ ...shared, title: t.throughput, value: t.writesPerSecond(current.Writes), series: byLeader("Writes") })}
        ${lineChart({
          ...shared, title: t.commitLatency, value: `p50 ${t.ms(current.CommitP50Ms)}`, unit: " ms",
          series: [...byLeader("CommitP50Ms"), ...byLeader("CommitP99Ms", true)],
          legend: [legend, html`<span><i class="key-solid"></i>p50</span>`, html`<span><i class="key-dashed"></i>p99</span>`],
        })}
        ${members.length > 1 && lineChart({ ...shared, title: t.replicationLag, value: t.entries(current.Lag ?? 0), series: members.map(lagOf), topMin: 10 })}
      </div>`,
    ];
  }

  const cells = (values) => values.map((value) => html`<td>${value}</td>`);

  function memberRow(peer) {
    const member = membership.cluster.Members.find((one) => one.Name === peer.Name) ?? { ...peer, Alive: peer.Connected };
    return keyed(peer.ID, html`
      <tr data-member=${peer.Name}><th scope="row">${nodeLabel(peer.Name)}</th>${cells([
        badge(t, memberStatus(member), membership.roleOf(member)), t.number(member.Lag), html`<code>${peer.Address}</code>`, member.Version,
        t.number(member.SnapshotIndex), member.DiskFree ? t.gib(Number(member.DiskFree) / 2 ** 30) : "", html`<code class="muted">${peer.ID}</code>`,
      ])}</tr>`);
  }

  const linkRow = (link) => keyed(link.Name, html`
    <tr data-datacenter=${link.Name}><th scope="row">${link.Name}</th>${cells([
      badge(t, LINK_STATUSES[link.State], t.linkStates[link.State]), html`<code>${link.Address}</code>`, t.number(link.Instances), t.number(link.Index),
      link.AgeMs >= 1000 ? age(t, -link.AgeMs, 0) : t.ms(link.AgeMs), t.ms(link.RoundTripMs),
    ])}</tr>`);
  const linkErrors = () => links.flatMap((link) =>
    [link.Error, ...(link.Warnings ?? [])].filter(Boolean).map((text) => html`<li class="notice warning">${t.linkError(link.Name, text)}</li>`));

  const pendingRow = (node) =>
    keyed(node.ID, html`<tr><th scope="row">${node.Name}</th>${cells([node.Address, age(t, -node.ConnectedSeconds * 1000, 0), node.ID])}</tr>`);

  return {
    title: t.cluster,
    filters: [["kind", "config"]],
    load,
    change() {},
    tick: () => !isLoading && membership.cluster.Members.length > 0 && load(),
    draw() {
      if (!status) return html`<div class="view">${pageHeader(t.cluster)}</div>`;
      const { Leader, Term } = membership.cluster;
      const notices = [...status.Notes.map((note) => html`<li class="notice warning">${withCode(t.note(note))}</li>`), ...linkErrors()];
      return html`
        <div class="view">
          ${pageHeader(t.cluster, Leader ? badge(t, "passing", t.ledBy(Leader, Term)) : badge(t, "critical", t.noLeader), html`<span class="muted">${t.servedBy(status.Node, status.Version)}</span>`)}
          ${notices.length > 0 && html`<ul class="advice">${notices}</ul>`}
          <div class="columns level">${diagram()} ${elections()}</div>
          ${history()}
          ${card(t.members, table(t.members, tableHeader(t.memberColumns), status.Peers.map(memberRow)), status.ClusterID && html`<span class="muted">${t.clusterId} <code>${status.ClusterID}</code></span>`)}
          ${links.length > 0 && card(t.datacenters, table(t.datacenters, tableHeader(t.datacenterColumns), links.map(linkRow)))}
          ${status.Strangers.length > 0 && card(t.pendingNodes, table(t.pendingNodes, tableHeader(t.pendingColumns), status.Strangers.map(pendingRow)))}
        </div>`;
    },
  };
}

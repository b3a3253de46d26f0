// Nodes and groups. A node that is alone is a cluster of one.

import { useRef } from "../vendor/hooks.js";
import { state, usePoll } from "../api.js";
import { Backups } from "../backups.js";
import { DrainButton } from "../cluster-actions.js";
import { NONE, count, duration, number } from "../format.js";
import { Badge, Loaded, Page, Table, Time, html } from "../parts.js";

export default function Cluster() {
  // Whoever drains a node waits for it.
  const poll = usePoll(
    (get) => get("cluster"),
    ({ nodes, groups, promoting }) => (promoting || nodes.some((node) => isHandingOver(node, groups)) ? 2 : 10),
  );
  const era = poll.data?.era ? `, era ${poll.data.era}` : "";
  const note = poll.data && `${poll.data.name}, replication factor ${poll.data.replication_factor}${era}`;
  return html`<${Page} title="Cluster" note=${note}><${Loaded} poll=${poll}>${(cluster) => html`<${Body} ...${cluster} />`}<//><//>`;
}

// By the groups: `leads` does not count the meta group.
const isHandingOver = (node, groups) => node.state === "draining" && groups.some(({ leader }) => leader === node.id || !leader);

function Body({ nodes: all, groups, promoting, risks }) {
  const nodes = all.filter((node) => node.state !== "removed").sort(byPlace);
  const hasStandby = nodes.some(({ standby }) => standby);
  const columns = [
    { title: "Node", cell: ({ id, http }) => html`<strong>${id}</strong><small>${http}</small>` },
    ...placeColumns(nodes),
    { title: "State", cell: (node) => html`<${State} node=${node} nodes=${nodes} groups=${groups} />` },
    { title: "Leads", look: "number", cell: ({ leads }) => leads },
    { title: "Replicas", look: "number", cell: ({ holds }) => holds },
    { title: "Clock", look: "number", cell: clockOffset },
    { title: "Dispatch lag", look: "number", cell: ({ dispatch_lag_s }) => duration(dispatch_lag_s) },
    { title: "Disk free", look: "number", cell: ({ disk_free_bytes: bytes }) => (bytes == null ? NONE : `${number(bytes / 1e9)} GB`) },
    { title: "Uptime", look: "number", cell: ({ uptime_s }) => duration(uptime_s) },
    {
      title: "Release",
      cell: (node) => html`${node.release ?? NONE}${node.time_zone_data && html`<small>time zones ${node.time_zone_data}</small>`}`,
    },
    { title: "Actions", look: "actions", cell: (node) => html`<${DrainButton} node=${node} isAlone=${nodes.length === 1} />` },
  ];
  return html`
    ${risks.map((risk) => html`<${Risk} ...${risk} />`)}
    ${hasStandby && html`<${Standby} nodes=${nodes} groups=${groups} promoting=${promoting} />`}
    <${LeaderChanges} groups=${groups} />
    <${Table} label="Nodes" columns=${columns} rows=${nodes} rowKey="id" />
    <details class="card">
      <summary>${summary(groups)}</summary>
      <${Table} label="Groups" columns=${groupColumns(hasStandby)} rows=${groups} rowKey="group" />
    </details>
    <${Backups} />
  `;
}

function Risk({ code, detail, runbook }) {
  return html`<p class="notice warn">${detail}${code && html`<br /><small><code>${code}</code> · Runbook: ${runbook}</small>`}</p>`;
}

// The active nodes come first, and nodes that share a zone or a machine stand together. The sort is stable, so names break ties.
function byPlace(one, other) {
  const place = ({ standby, zone, machine }) => `${standby ? 1 : 0} ${zone ?? ""} ${machine ?? ""}`;
  return place(one).localeCompare(place(other));
}

/** One column for zones and machines, if any node names either. */
function placeColumns(nodes) {
  if (nodes.some(({ zone }) => zone)) return [{ title: "Zone", cell: ({ zone, machine }) => html`${zone ?? NONE}<small>${machine}</small>` }];
  return nodes.some(({ machine }) => machine) ? [{ title: "Machine", cell: ({ machine }) => machine ?? NONE }] : [];
}

// From this lag on, the overview reports `standby-behind`.
const STANDBY_BEHIND_S = 60;

function Standby({ nodes, groups, promoting }) {
  const standby = nodes.filter((node) => node.standby);
  if (promoting) {
    const isOld = ({ node, role }) => role === "voter" && standby.some(({ id }) => id === node);
    const moved = groups.filter(({ replicas }) => !replicas.some(isOld)).length;
    return html`<p class="notice warn">A planned promotion is under way: ${moved} of ${count(groups.length, "group")} have moved.</p>`;
  }
  const lags = groups.map(({ standby_lag_s }) => standby_lag_s).filter((lag) => lag != null);
  const lag = Math.max(...lags);
  const down = standby.filter(({ up }) => !up).length;
  const behind = !lags.length ? "lag not known yet" : lag ? `up to ${duration(lag)} behind` : "up to date";
  const text = [count(standby.length, "standby node"), down && `${down} down`, behind].filter(Boolean).join(" · ");
  return html`<p class="notice ${down || lag >= STANDBY_BEHIND_S ? "warn" : ""}">${text}</p>`;
}

function clockOffset({ clock_offset_s: offset, clock_off }) {
  const text = offset == null ? NONE : `${offset < 0 ? "−" : "+"}${duration(Math.abs(offset))}`;
  return clock_off ? html`<${Badge} tone="bad">off by ${text}<//>` : text;
}

function State({ node, nodes, groups }) {
  if (node.lost) return html`<${Badge} tone="bad">lost<//><small>each group that still lists it lacks a copy</small>`;
  if (!node.up) return html`<${Badge} tone="bad">down<//>${node.standby && html`<small>standby</small>`}`;
  const reasons = node.reasons.filter((reason) => reason !== "standby");
  const note = node.state === "draining" ? drainNote(node, nodes, groups) : reasons.join("; ");
  const state = node.state === "active" && reasons.length ? "not ready" : node.state;
  const text = !node.standby ? state : state === "active" ? "standby" : `standby, ${state}`;
  return html`<${Badge} tone=${{ active: "good", standby: "" }[text] ?? "warn"}>${text}<//><small>${note}</small>`;
}

function drainNote(node, nodes, groups) {
  function needsIt({ replicas }) {
    const voters = replicas.filter(({ role }) => role === "voter");
    return voters.filter((voter) => voter.up && voter.node !== node.id).length <= voters.length / 2;
  }
  if (node.leaves) return "leaving; it stops once it has no replicas";
  if (isHandingOver(node, groups)) return "may be stopped once it leads no groups";
  if (groups.some(needsIt)) return "keep it running: without it there is no majority";
  const isFaulty = ({ id, fault, unreached = [] }) => id !== node.id && (fault || unreached.some((peer) => peer !== node.id));
  return nodes.some(isFaulty) ? `another node has a fault; ask wheelsched cluster status --may-stop ${node.id}` : "may be stopped now";
}

// --- groups

const groupColumns = (hasStandby) => [
  { title: "Group", cell: ({ group }) => group },
  { title: "Leader", cell: ({ leader }) => leader ?? html`<${Badge} tone="bad">none<//>` },
  { title: "Term", look: "number", cell: ({ term }) => number(term) },
  { title: "Committed", look: "number", cell: ({ commit }) => number(commit) },
  ...(hasStandby ? [{ title: "Standby lag", look: "number", cell: ({ standby_lag_s }) => duration(standby_lag_s) }] : []),
  {
    title: "Replicas",
    look: "rest",
    cell: ({ replicas, change }) => html`${replicas.map(replicaText).join(", ")}<small>${change?.fault}</small>`,
  },
];

function replicaText({ node, role, up, lag, copy_percent, copy_remaining_s }) {
  const left = copy_remaining_s && `about ${duration(copy_remaining_s)} left`;
  const copied = copy_percent != null && `${copy_percent}% copied`;
  const notes = [role === "learner" && role, !up && "down", copied, left, lag && `${number(lag)} behind`].filter(Boolean);
  return notes.length ? `${node} (${notes.join(", ")})` : node;
}

function summary(groups) {
  const unled = groups.filter(({ leader }) => !leader).length;
  const replicas = groups.flatMap(({ group, replicas }) => replicas.map((replica) => ({ group, ...replica })));
  const [last] = replicas.filter(({ lag }) => lag).sort((one, other) => other.lag - one.lag);
  const behind = last && `most behind: group ${last.group} on ${last.node}, ${count(last.lag, "entry", "entries")}`;
  const down = replicas.filter(({ up }) => !up).length;
  const notes = [unled ? `${unled} without a leader` : "all have a leader", down && `${count(down, "replica")} down`, behind];
  return `${count(groups.length - 1, "group")} and the meta group: ${notes.filter(Boolean).join(" · ")}`;
}

/** The last change that was seen while this page was open. */
function LeaderChanges({ groups }) {
  const seen = useRef({ groups }).current;
  const moved = groups.filter(({ leader }, index) => leader && leader !== seen.groups[index]?.leader).length;
  Object.assign(seen, { groups }, moved && { moved, at: state.now });
  return seen.at && html`<p class="notice">The leader of ${count(seen.moved, "group")} changed, seen at <${Time} at=${seen.at} />.</p>`;
}

// A flow's tasks as a graph, from top to bottom. CSS lays out the boxes, and the arrows are drawn between their measured positions.

import { useLayoutEffect, useMemo, useRef, useState } from "./vendor/hooks.js";
import { href } from "./api.js";
import { count, spaced } from "./format.js";
import { Card, STATUS_TONES, html } from "./parts.js";

// Each status has its own symbol, so that the graph can be read without colour. Those that need attention come first.
const SYMBOLS = {
  DEAD: "✕",
  RETRYING: "↻",
  CANCEL_REQUESTED: "◐",
  RUNNING: "▶",
  QUEUED: "●",
  SCHEDULED: "◔",
  UPSTREAM_FAILED: "⊘",
  BLOCKED: "○",
  CANCELLED: "■",
  SKIPPED: "»",
  SUCCEEDED: "✓",
};
const RANKS = Object.keys(SYMBOLS);
const CONDITIONS = { ended: "on any outcome", failed: "on failure" };
const BUNDLE_MIN = 4;
const DENSE_ABOVE = 12;
const DENSE_SHOWN = 20;
const DETOUR_PX = 24;

const statusText = (status) => spaced(status.toLowerCase());
const symbol = (status) => html`<i aria-hidden="true">${SYMBOLS[status]}</i>`;

export function FlowGraph({ tasks }) {
  const { stages, edges } = useMemo(() => arrange(tasks), [Object.keys(tasks).join()]);
  const canvas = useRef();
  const [boxes, setBoxes] = useState(null);
  const [pointed, point] = useState(null);
  const [opened, setOpened] = useState({}); // by node id, whether a large bundle shows all of its tasks

  useLayoutEffect(() => {
    const element = canvas.current;
    const observer = new ResizeObserver(() => setBoxes(measure(element)));
    for (const each of [element, ...element.querySelectorAll("[data-node]")]) observer.observe(each);
    // In a large graph, start at the task that most needs attention.
    const first = RANKS.slice(0, RANKS.indexOf("SCHEDULED"))
      .map((status) => element.querySelector(`[data-status=${status}]`))
      .find(Boolean);
    const view = element.parentElement;
    const x = first ? first.offsetLeft + first.offsetWidth / 2 : element.clientWidth / 2;
    view.scrollTo(x - view.clientWidth / 2, (first?.offsetTop ?? 0) - view.clientHeight / 2);
    return () => observer.disconnect();
  }, [stages]);

  function node({ id, names }) {
    const isDense = names.length > DENSE_ABOVE;
    const ordered = isDense ? names.toSorted((one, other) => RANKS.indexOf(tasks[one].status) - RANKS.indexOf(tasks[other].status)) : names;
    const toggle = () => setOpened({ ...opened, [id]: !opened[id] });
    const [enter, leave] = [() => point(id), () => point(null)];
    return html`
      <div class="bundle ${names.length > 1 ? "many" : ""} ${isDense ? "dense" : ""}" data-node=${id}
        onPointerEnter=${enter} onPointerLeave=${leave} onfocusin=${enter} onfocusout=${leave}>
        ${names.length > 1 && html`<small>${count(names.length, "task")} in parallel</small>`}
        ${(opened[id] ? ordered : ordered.slice(0, DENSE_SHOWN)).map(
          (name) => html`<${Task} key=${name} name=${name} isDense=${isDense} ...${tasks[name]} />`,
        )}
        ${names.length > DENSE_SHOWN && html`<button class="small" onClick=${toggle}>${opened[id] ? "Show fewer" : `Show all ${names.length}`}</button>`}
      </div>
    `;
  }

  const arrows = useMemo(() => boxes && edges.map((edge) => ({ ...edge, path: route(edge, boxes) })), [boxes]);
  const arrow = ({ from, to, path, isConditional }) =>
    html`<path d=${path} marker-end="url(#arrow)" class="${isConditional ? "conditional" : ""} ${[from, to].includes(pointed) ? "near" : ""}" />`;
  return html`
    <${Card} title="Flow" actions=${tally(tasks)}>
      <div class="flow" role="group" aria-label="Flow graph" tabindex="0">
        <div ref=${canvas}>
          <svg aria-hidden="true">
            <marker id="arrow" markerUnits="userSpaceOnUse" markerWidth="8" markerHeight="7" refX="4" refY="7"><path d="M0 0H8L4 7Z" /></marker>
            ${arrows?.map(arrow)}
          </svg>
          <ol>${stages.map((nodes) => html`<li>${nodes.map(node)}</li>`)}</ol>
        </div>
      </div>
    <//>
  `;
}

/** The number of tasks in each status, which is also the key to the symbols. */
function tally(tasks) {
  return RANKS.map((status) => {
    const total = Object.values(tasks).filter((task) => task.status === status).length;
    return total > 0 && html`<span class="tally ${STATUS_TONES[status] ?? ""}">${symbol(status)} ${total} ${statusText(status)}</span>`;
  });
}

function Task({ name, status, job_id, after, when, isDense }) {
  const note = [statusText(status), CONDITIONS[when]].filter(Boolean).join(", ");
  return html`
    <${job_id ? "a" : "span"} class="task ${STATUS_TONES[status] ?? ""}" data-status=${status} href=${job_id && href(`jobs/${job_id}`)}
      title="${name}: ${note}${after.length ? `; after ${after.length > 3 ? count(after.length, "task") : after.join(", ")}` : ""}">
      <span>${symbol(status)} ${name}</span> <small class=${isDense ? "unseen" : ""}>${note}</small>
    <//>
  `;
}

/**
 * Returns the graph's nodes by stage, and the edges between them. A node is one task, or a bundle of tasks that have the same predecessors
 * and successors, so that a fan-out needs two arrows however wide it is. A task is one stage below its deepest predecessor.
 */
function arrange(tasks) {
  const successors = new Map(Object.keys(tasks).map((name) => [name, []]));
  for (const [name, { after }] of Object.entries(tasks)) for (const before of after) successors.get(before).push(name);
  const alike = Map.groupBy(Object.keys(tasks), (name) => [tasks[name].after.toSorted(), tasks[name].when, successors.get(name)].join(" "));
  const bundles = [...alike.values()].flatMap((names) => (names.length >= BUNDLE_MIN ? [names] : names.map((name) => [name])));
  const nodes = bundles.map((names, id) => ({ id, names }));
  const nodeOf = new Map(nodes.flatMap((node) => node.names.map((name) => [name, node])));
  for (const node of nodes) node.parents = [...new Set(tasks[node.names[0]].after.map((name) => nodeOf.get(name)))];

  // An edge is left out if a longer path already implies it. Otherwise a flow of 200 tasks could have thousands of arrows.
  const isConditional = (node) => tasks[node.names[0]].when in CONDITIONS;
  const stageOf = (node) => (node.stage ??= Math.max(-1, ...node.parents.map(stageOf)) + 1);
  const stages = [];
  for (const node of nodes) (stages[stageOf(node)] ??= []).push(node);
  const edges = [];
  for (const stage of stages) {
    // Placing each node below the middle of its parents keeps most arrows from crossing.
    const middle = ({ parents }) => parents.reduce((total, parent) => total + parent.place, 0) / (parents.length || 1);
    stage.sort((one, other) => middle(one) - middle(other));
    stage.forEach((node, index) => {
      node.place = index - (stage.length - 1) / 2;
      const implied = new Set();
      if (!isConditional(node)) for (const parent of node.parents) parent.required.forEach((each) => implied.add(each));
      node.required = isConditional(node) ? [] : [...new Set([...implied, ...node.parents])]; // what must have succeeded before it starts
      for (const parent of node.parents.filter((each) => !implied.has(each))) {
        const between = stages.slice(parent.stage + 1, node.stage).flat();
        edges.push({ from: parent.id, to: node.id, between: between.map(({ id }) => id), isConditional: isConditional(node) });
      }
    });
  }
  return { stages, edges };
}

/** Returns the position of each node within the canvas, by node id. */
function measure(canvas) {
  const boxes = { width: canvas.clientWidth };
  for (const { dataset, offsetLeft: left, offsetTop: top, offsetWidth, offsetHeight } of canvas.querySelectorAll("[data-node]")) {
    boxes[dataset.node] = { left, top, right: left + offsetWidth, bottom: top + offsetHeight, x: left + offsetWidth / 2 };
  }
  return boxes;
}

/** Returns the SVG path of an arrow. One that skips stages runs down beside the boxes in between, so that it does not seem to join them. */
function route({ from, to, between }, boxes) {
  const [start, end] = [boxes[from], boxes[to]];
  const curve = (x1, y1, x2, y2) => `C${x1} ${(y1 + y2) / 2} ${x2} ${(y1 + y2) / 2} ${x2} ${y2}`;
  const begin = `M${start.x} ${start.bottom}`;
  if (!between.length) return begin + curve(start.x, start.bottom, end.x, end.top - 6) + "v6";
  const obstacles = between.map((id) => boxes[id]);
  const extreme = (choose, side) => choose(...obstacles.map((box) => box[side]));
  const [left, right] = [
    Math.max(1, extreme(Math.min, "left") - DETOUR_PX),
    Math.min(boxes.width - 1, extreme(Math.max, "right") + DETOUR_PX),
  ];
  const x = start.x + end.x < left + right ? Math.min(left, start.x) : Math.max(right, start.x);
  const [top, bottom] = [extreme(Math.min, "top"), extreme(Math.max, "bottom")];
  return `${begin}${curve(start.x, start.bottom, x, top)}V${bottom}${curve(x, bottom, end.x, end.top - 6)}v6`;
}

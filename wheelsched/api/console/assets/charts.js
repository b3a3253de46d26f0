// The charts of the last hour, for all queues or for one.

import { useState } from "./vendor/hooks.js";
import { clock, minute, number } from "./format.js";
import { Card, html } from "./parts.js";

const CHART_STEPS_MIN = 25;
// On a shorter axis, a label without seconds would be far from the minute that it names.
const AXIS_IN_MINUTES_S = 1200;

export const instantOf = (history, step) => Date.parse(history.from) + step * history.step_s * 1000;

/** The first minutes of a node that has just started would be a few pixels of an hour. */
function knownPart(history) {
  const firstKnown = history.ready.findIndex((value) => value !== null);
  const first = Math.max(0, Math.min(firstKnown, history.ready.length - CHART_STEPS_MIN));
  const series = ["ready", "running", "started", "failed"].map((name) => [name, history[name].slice(first)]);
  return { ...Object.fromEntries(series), from: new Date(instantOf(history, first)).toJSON(), step_s: history.step_s };
}

/** `history` is that of GET /v1/overview or of GET /v1/queues/{q}/history. */
export function Charts(props) {
  const history = knownPart(props.history);
  const perSecond = (values) => values.slice(0, -1).map((value) => value && value / history.step_s);
  const depth = [
    { name: "queued", tone: "warn", values: history.ready },
    { name: "running", tone: "busy dashed", values: history.running },
  ];
  const rates = [
    { name: "started", tone: "busy", values: perSecond(history.started) },
    { name: "failed", tone: "bad dashed", values: perSecond(history.failed) },
  ];
  return html`
    <div class="columns">
      <${Chart} title="Queue depth" history=${history} series=${depth} />
      <${Chart} title="Attempts per second" history=${history} series=${rates} />
    </div>
  `;
}

function Chart({ title, history, series }) {
  const [pointed, setPointed] = useState(null);
  const last = series[0].values.length - 1;
  const peak = Math.max(0, ...series.flatMap(({ values }) => values));
  const top = roundUp(peak);
  const label = last * history.step_s < AXIS_IN_MINUTES_S ? clock : minute;
  const point = ({ offsetX, currentTarget }) => setPointed(Math.round((offsetX / currentTarget.clientWidth) * last));
  const legend = html`
    ${pointed !== null && html`<small>${clock(instantOf(history, pointed))}</small>`}
    ${series.map(({ name, tone, values }) => html`<span class="legend ${tone}">${name} <b>${number(values[pointed ?? last])}</b></span>`)}
  `;
  return html`
    <${Card} title=${title} actions=${legend}>
      <div class="chart" role="img" aria-label="${title} in the last hour: at most ${number(peak)}">
        <div class="y">${[top, top / 2, 0].map((value) => html`<span>${number(value)}</span>`)}</div>
        <svg viewBox="0 0 ${last} 100" preserveAspectRatio="none" onPointerMove=${point} onPointerLeave=${() => setPointed(null)}>
          <path class="grid" d="M0 0H${last}M0 50H${last}M0 100H${last}${pointed === null ? "" : `M${pointed} 0V100`}" />
          ${series.map(({ tone, values }) => html`<g class=${tone}><${Curve} values=${values} top=${top} /></g>`)}
        </svg>
        <div class="x">${[0, 1, 2, 3, 4].map((quarter) => html`<span>${label(instantOf(history, (last * quarter) / 4))}</span>`)}</div>
      </div>
    <//>
  `;
}

/** A line with the area below it, and a gap where nothing is known. */
function Curve({ values, top }) {
  let line = "";
  let area = "";
  values.forEach((value, x) => {
    if (value === null) return;
    const point = `${x} ${(100 - (100 * value) / top).toFixed(1)}`;
    const [begins, ends] = [values[x - 1] == null, values[x + 1] == null];
    line += `${begins ? `M${point}` : ""}L${point}`;
    area += `${begins ? `M${x} 100` : ""}L${point}${ends ? "V100Z" : ""}`;
  });
  return html`<path class="area" d=${area} /><path class="line" d=${line} />`;
}

/** The next round number whose half is round, too. */
function roundUp(value) {
  const power = 10 ** Math.floor(Math.log10(Math.max(1, value)));
  return [2, 4, 6, 8, 10].find((factor) => factor * power >= value) * power;
}

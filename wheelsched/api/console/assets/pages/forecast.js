// The coming day: a row an hour, a column a minute. A line chart would hide a spike of one minute in 1,440.

import { useMemo, useState } from "../vendor/hooks.js";
import { showsCluster, state, usePoll } from "../api.js";
import { count, day, minute, number, sum, toInput, viewerZone } from "../format.js";
import { Card, Empty, Loaded, Page, QueueLink, Table, html, queueName } from "../parts.js";

const MINUTE_MS = 60_000;
const HOUR_MS = 60 * MINUTE_MS;
const SHADES = [0, 0.01, 0.1, 0.25, 0.5]; // above these shares of the busiest minute
const STEPS = { ArrowLeft: -MINUTE_MS, ArrowRight: MINUTE_MS, ArrowUp: -HOUR_MS, ArrowDown: HOUR_MS };
const QUIET_MINUTES = 10;

const range = (from, to, step) => Array.from({ length: Math.ceil((to - from) / step) }, (_, index) => from + index * step);
const minuteOfHour = (at) => Number(toInput(at).slice(-2));
const label = (at) => `${day(at)} ${minute(at)}`;

export default function Forecast() {
  const poll = usePoll((get) => get("forecast", { top: 8, all_tenants: showsCluster() }).then(digest), 60);
  const nothing = html`<${Empty} title="Nothing is due in the next 24 hours">Delayed jobs and the runs of schedules show here.<//>`;
  return html`
    <${Page} title="Forecast" note="Jobs that will be due in the next 24 hours, by minute. Times in ${viewerZone()}.">
      <${Loaded} poll=${poll}>${(forecast) => (forecast.busiest.length ? html`<${Day} forecast=${forecast} />` : nothing)}<//>
    <//>
  `;
}

function digest(answer) {
  const [from, to] = [Date.parse(answer.from), Date.parse(answer.to)];
  const minutes = new Map(answer.minutes.map((one) => [Date.parse(one.at), one]));
  const jobsIn = (at, length) => sum(range(at, at + length * MINUTE_MS, MINUTE_MS).map((each) => minutes.get(each)?.jobs));
  const stretches = range(from + MINUTE_MS, to - QUIET_MINUTES * MINUTE_MS, MINUTE_MS).map((at) => ({
    at,
    jobs: jobsIn(at, QUIET_MINUTES),
  }));
  const quietest = stretches.reduce((best, one) => (one.jobs < best.jobs ? one : best));
  const busiest = answer.minutes.toSorted((one, other) => other.jobs - one.jobs).slice(0, 10);
  return { from, to, minutes, jobsIn, quietest, busiest };
}

const COLUMNS = [
  { title: "Minute", look: "tight", cell: ({ at }) => label(at) },
  { title: "Jobs", look: "number", cell: ({ jobs }) => number(jobs) },
  { title: "Queues", look: "rest", cell: ({ queues }) => queues.map((one) => `${queueName(one)} ${number(one.jobs)}`).join(" · ") },
];

function Day({ forecast }) {
  const { busiest, quietest, minutes } = forecast;
  const [chosen, choose] = useState(Date.parse(busiest[0].at));
  return html`
    <div class="columns with-aside">
      <${Grid} forecast=${forecast} chosen=${chosen} choose=${choose} />
      <div class="stack">
        <${Minute} ...${minutes.get(chosen)} at=${chosen} />
        <${Card} title="Quietest ${QUIET_MINUTES} minutes"><p>From ${label(quietest.at)}: ${count(quietest.jobs, "job")}.</p><//>
      </div>
    </div>
    <${Card} title="Busiest minutes"><${Table} label="Busiest minutes" columns=${COLUMNS} rows=${busiest} /><//>
  `;
}

function Minute({ at, jobs = 0, queues = [], other_jobs }) {
  return html`
    <${Card} title="${label(at)} · ${count(jobs, "job")}">
      <ul class="shares">
        ${queues.map((one) => html`<li><${QueueLink} name=${one.queue} tenant=${one.tenant} />${number(one.jobs)}</li>`)}
        ${other_jobs > 0 && html`<li><span>other queues</span>${number(other_jobs)}</li>`}
        ${jobs === 0 && html`<li class="muted">Nothing is due.</li>`}
      </ul>
      ${jobs > 1 && minuteOfHour(at) === 0 && html`<p class="muted">In a cron expression, H instead of 0 would spread them.</p>`}
    <//>
  `;
}

function Grid({ forecast, chosen, choose }) {
  const { from, to } = forecast;
  const hours = range(from - minuteOfHour(from) * MINUTE_MS, to, HOUR_MS);

  function moveTo(at) {
    if (!(at >= from && at < to)) return;
    choose(at);
    document.getElementById(at).scrollIntoView({ block: "nearest" });
  }

  function onKeyDown(event) {
    if (!(event.key in STEPS)) return;
    event.preventDefault();
    moveTo(Math.max(chosen, from) + STEPS[event.key]);
  }

  return html`
    <div class="card scroll heat">
      <small class="sideways">Scroll sideways for the rest of each hour →</small>
      <table role="grid" tabindex="0" aria-label="Jobs by minute" aria-activedescendant=${chosen}
        onKeyDown=${onKeyDown} onClick=${({ target }) => moveTo(Number(target.id))}>
        <thead>
          <tr>
            <th scope="col"><span class="unseen">Hour</span></th>
            ${range(0, 60, 5).map((first) => html`<th scope="colgroup" colspan="5">:${String(first).padStart(2, "0")}</th>`)}
            <th scope="col" class="number">Jobs</th>
          </tr>
        </thead>
        <tbody>${hours.map((hour) => html`<${Hour} key=${hour} forecast=${forecast} hour=${hour} chosen=${chosen} />`)}</tbody>
      </table>
      <small class="row">
        Share of the busiest minute: over
        ${SHADES.map((share, index) => html`<span><i class="shade-${index + 1}" /> ${share * 100} %</span>`)}
        <span>Click, or move with the arrow keys.</span>
      </small>
    </div>
  `;
}

function Hour({ forecast, hour, chosen }) {
  const { from, to, jobsIn, busiest } = forecast;

  function cell(at) {
    if (at < from || at >= to) return html`<td id=${at} />`;
    const jobs = jobsIn(at, 1);
    const shade = SHADES.filter((share) => jobs > share * busiest[0].jobs).length;
    return html`<td id=${at} class="shade-${shade}" aria-selected=${at === chosen} title="${minute(at)}, ${count(jobs, "job")}" />`;
  }

  // A key press draws two rows again, not all 1,440 cells.
  const chosenHere = chosen >= hour && chosen < hour + HOUR_MS && chosen;
  const cells = useMemo(() => range(hour, hour + HOUR_MS, MINUTE_MS).map(cell), [forecast, chosenHere, state.zone]);
  return html`<tr><th scope="row">${minute(hour)}</th>${cells}<td class="number">${number(jobsIn(hour, 60))}</td></tr>`;
}

// The lines that a job's handler has logged, for each attempt that has any.

import { useLayoutEffect, useRef, useState } from "./vendor/hooks.js";
import { usePoll } from "./api.js";
import { clock, count } from "./format.js";
import { Card, Problem, Time, html } from "./parts.js";

const TONES = { debug: "muted", warning: "toned warn", error: "toned bad", critical: "toned bad" };
const UNCHANGING = ["SUCCEEDED", "DEAD", "CANCELLED", "SKIPPED"];

export function JobLog({ id, isCelery }) {
  const { data, error } = usePoll(
    (get) => get(`jobs/${id}/logs`),
    ({ status }) => (UNCHANGING.includes(status) ? 30 : 3),
  );
  // The queue is private, or the cluster cannot store logs yet.
  if (!data && (!error || [403, 404, 503].includes(error.status))) return null;
  const attempts = data?.attempts ?? [];
  const advice = isCelery
    ? "A Celery task writes only to its worker's own log."
    : html`Workers send the log of a failed attempt, or of every attempt with <code>--job-logs always</code>. Celery workers send none.`;
  const none = html`<p class="muted">None. ${advice}</p>`;
  return html`
    <${Card} title="Log">
      ${attempts.map((each, index) => html`<${Attempt} key="${each.attempt} ${each.started_at}" ...${each} isLast=${index === attempts.length - 1} />`)}
      ${data && !attempts.length && none} ${!data && html`<${Problem} error=${error} />`}
    <//>
  `;
}

function Attempt({ attempt, started_at, lines, dropped, isLast }) {
  const [isOpen, setOpen] = useState(isLast);
  return html`
    <details class="log" open=${isOpen} onToggle=${({ target }) => setOpen(target.open)}>
      <summary>Attempt ${attempt} <span class="muted">· <${Time} at=${started_at} /> · ${count(lines.length + dropped, "line")}</span></summary>
      ${isOpen && html`<${Lines} label="Log of attempt ${attempt}" lines=${lines} total=${lines.length + dropped} />`}
    </details>
  `;
}

/** The lines, and a note wherever some were dropped. It follows new lines unless the reader has scrolled up. */
function Lines({ label, lines, total }) {
  const element = useRef();
  const isAtEnd = useRef(true);
  useLayoutEffect(() => {
    if (isAtEnd.current) element.current.scrollTop = element.current.scrollHeight;
  }, [total]);
  const onScroll = ({ target }) => (isAtEnd.current = target.scrollHeight - target.scrollTop - target.clientHeight < 8);
  const gap = (missing) => missing > 0 && html`<p class="gap muted">… ${count(missing, "line")} dropped …</p>`;
  // The message has a column of its own, so that a line break in it cannot imitate another entry.
  const entry = ({ number, at, level, message }, index) => html`
    ${gap(number - (lines[index - 1]?.number ?? 0) - 1)}
    <p class=${TONES[level]}><time datetime=${at} title=${at}>${clock(at)}</time><span>${level}</span><bdi>${message}</bdi></p>
  `;
  return html`
    <div ref=${element} class="lines" role="group" aria-label=${label} tabindex="0" onScroll=${onScroll}>
      ${lines.map(entry)}${gap(total - (lines.at(-1)?.number ?? 0))}
    </div>
  `;
}

// The state of the cluster's continuous backup.

import { usePoll } from "./api.js";
import { duration, number, sum } from "./format.js";
import { Badge, Card, Facts, Problem, Time, html } from "./parts.js";

const STATES = {
  off: ["", "Continuous backups are off. Set backups.url to turn them on."],
  held: ["warn", "Nothing is backed up while this restored cluster is on hold."],
  starting: ["busy", "The first copy is being written. Nothing can be restored until it is complete."],
  current: ["good"],
  behind: ["bad", "A restore would lose more recent changes than it should."],
};

export function Backups() {
  const { data, error } = usePoll((get) => get("backups/continuous"), 10);
  if (!data) return null; // the page reports an unreachable node or a missing scope already
  const { state, url, lag_s, keep_s, restorable_from: from, restorable_until: until, groups } = data;
  const [tone, meaning] = STATES[state] ?? [];
  const copying = groups.filter(({ base_copy_progress }) => base_copy_progress != null);
  const share = sum(copying.map(({ base_copy_progress }) => base_copy_progress)) / copying.length;
  const facts = {
    "Would lose": lag_s != null && from && `the last ${duration(lag_s)}`,
    "Can restore": from && html`any time from <${Time} at=${from} /> to <${Time} at=${until} />`,
    Copying: copying.length && `${number(copying.length)} of ${number(groups.length)} groups, ${Math.floor(100 * share)}% done`,
    "Kept for": state !== "off" && duration(keep_s),
    Location: url && html`<code>${url}</code>`,
    Error: data.error && html`<span class="toned bad">${data.error}</span>`,
  };
  return html`
    <${Card} title="Backups" actions=${html`<${Badge} tone=${tone}>${state}<//>`}>
      ${meaning && html`<p>${meaning}</p>`}
      ${state !== "off" && html`<${Facts} of=${facts} />`}
      <${Problem} error=${error} />
    <//>
  `;
}

// Pauses all queues with one note, and later resumes only those. A queue that was paused for another reason stays paused.

import { useEffect, useState } from "./vendor/hooks.js";
import { address, get, openDialog, post } from "./api.js";
import { Confirm } from "./dialogs.js";
import { count } from "./format.js";
import { Button, Field, Problem, html } from "./parts.js";

export const MaintenanceButtons = () => html`
  <${Button} needs="operate" onClick=${() => openDialog(html`<${PauseAll} />`)}>Pause all…<//>
  <${Button} needs="operate" onClick=${() => openDialog(html`<${ResumeAll} />`)}>Resume all…<//>
`;

async function allQueues() {
  const queues = [];
  let cursor;
  do {
    const page = await get("queues", { limit: 1000, cursor });
    queues.push(...page.queues);
    cursor = page.next_cursor;
  } while (cursor);
  return queues;
}

function useAllQueues() {
  const [result, setResult] = useState({});
  useEffect(() => {
    allQueues().then(
      (queues) => setResult({ queues }),
      (error) => setResult({ error }),
    );
  }, []);
  return result;
}

/** Changes the chosen queues as they are now, so that submitting again after an error continues. Returns how many there were. */
async function changeAll(isChosen, verb, body) {
  const tenant = address().query.get("tenant");
  const chosen = (await allQueues()).filter(isChosen);
  for (const [done, { name }] of chosen.entries()) {
    // A request goes to the tenant that the page shows.
    if (address().query.get("tenant") !== tenant) return `only ${count(done, "queue")}, because you switched tenants`;
    await post(`queues/${name}:${verb}`, body);
  }
  return count(chosen.length, "queue");
}

function PauseAll() {
  const { queues, error } = useAllQueues();
  const running = queues?.filter(({ paused }) => !paused).length;
  const pause = async ({ note }) => `Paused ${await changeAll(({ paused }) => !paused, "pause", { note })}.`;
  return html`
    <${Confirm} title="Pause all queues" verb=${queues ? `Pause ${count(running, "queue")}` : "Pause"} action=${pause} disabled=${!running}>
      <p>Running jobs continue. A queue that is already paused keeps its own note and end, and a queue that is created later is not paused.</p>
      <${Field} label="Note" name="note" required maxlength="200" hint="“Resume all” resumes only the queues with this note." />
      <${Problem} error=${error} />
    <//>
  `;
}

function ResumeAll() {
  const { queues, error } = useAllQueues();
  const counts = new Map();
  for (const { pause } of queues ?? []) if (pause?.note) counts.set(pause.note, (counts.get(pause.note) ?? 0) + 1);
  const largestFirst = [...counts].sort((one, other) => other[1] - one[1]);
  const options = Object.fromEntries(largestFirst.map(([note, total], index) => [index, `${note} (${count(total, "queue")})`]));
  const resume = async ({ index }) => `Resumed ${await changeAll(({ pause }) => pause?.note === largestFirst[index][0], "resume")}.`;
  return html`
    <${Confirm} title="Resume all queues" verb="Resume queues" action=${resume} disabled=${!counts.size}>
      <p>${queues && !counts.size ? "No queue is paused with a note." : "Queues that were paused with another note, or with none, stay paused."}</p>
      ${counts.size > 0 && html`<${Field} label="Paused with the note" name="index" value="0" options=${options} />`}
      <${Problem} error=${error} />
    <//>
  `;
}

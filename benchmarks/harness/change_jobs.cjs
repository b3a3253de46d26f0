// Times the calls of `scenarios/job_changes.py` through the TypeScript SDK. Arguments: the node's URL, the queue and the number of rounds.
// It prints each call's durations in seconds, as JSON.

const { Client } = require("wheelsched");

async function main(url, queue, rounds) {
  const client = new Client({ urls: [url] });
  const durations = {};
  async function timed(name, call) {
    const beganMs = performance.now();
    const result = await call();
    durations[name] ??= [];
    durations[name].push((performance.now() - beganMs) / 1000);
    return result;
  }
  for (let round = 0; round < Number(rounds); round++) {
    const plain = await timed("create", () => client.jobs.create(queue, null));
    const job = await timed("create with retention", () => client.jobs.create(queue, null, { retentionS: 0, deadRetentionS: 60 }));
    await timed("change a due job", () => client.jobs.update(job, { priority: "critical" }));
    await timed("cancel", () => client.jobs.cancel(plain));
    await timed("cancel if not started", () => client.jobs.cancel(job, { ifNotStarted: true }));
  }
  await client.close();
  console.log(JSON.stringify(durations));
}

main(...process.argv.slice(2));

/**
 * Creates and runs jobs on the queue `load` without pause, for a test that kills a node meanwhile.
 *
 * It prints "loaded" once it is busy. When standard input ends, it creates a few more jobs, waits for all, and prints how many there were.
 */

import { setTimeout as sleep } from "node:timers/promises";
import { Client, Worker } from "wheelsched";

const JOBS_BEFORE = 200;
const JOBS_AFTER = 200;

async function main(): Promise<void> {
  const { random } = Math;
  Math.random = () => 0; // Start at the first node, which the test will kill.
  const client = new Client({ retries: 100 });
  Math.random = random;

  let [created, completed, limit] = [0, 0, Number.POSITIVE_INFINITY];
  const worker = new Worker(client, { load: (job) => sleep(20, job.payload) }, { concurrency: 50, leaseS: 5 });
  worker.on("error", () => {}).on("completed", () => ++completed === JOBS_BEFORE && console.log("loaded"));
  process.stdin.resume().on("end", () => {
    limit = created + JOBS_AFTER;
  });
  const running = worker.run();
  const produce = async () => {
    const retry = { maxAttempts: 100, maxBackoffS: 0, initialBackoffS: 0 };
    while (created < limit) await client.jobs.wait(await client.jobs.create("load", created++, { retry }));
  };
  await Promise.all(Array.from({ length: 50 }, produce));
  await Promise.all([worker.close(), running]);
  console.log(created);
}

void main();

// The batch handler of scripted_worker.py, in TypeScript's SDK.

const { setTimeout: sleep } = require("node:timers/promises");
const { batch, byName, Client, FatalError, Worker } = require("wheelsched");
const { record } = require("./record.cjs");

const { DRILL_QUEUE: queue, DRILL_TRIAL: trial } = process.env;
const BATCH_SIZE = 5;
const batchedRuns = new Set();

function outcomeInBatch(job) {
  const { fail, value, padding = 0 } = job.payload;
  let [outcome, result] = ["returned", [value, "x".repeat(padding)]];
  if (fail === "fatal") [outcome, result] = ["fatal", new FatalError("raised by the drill")];
  if (fail === "once" && job.attempt === 1) [outcome, result] = ["raised", new Error("raised by the drill")];
  record("ended", job, { outcome });
  return result;
}

async function batched(jobs) {
  for (const job of jobs) {
    const run = `${job.jobId} ${job.fencingToken}`;
    if (batchedRuns.has(run)) continue; // A second call alone belongs to the same run.
    batchedRuns.add(run);
    record("started", job, { queue: trial, key: job.idempotencyKey, attempt: job.attempt, is_fenced: true });
  }
  const raises = jobs.some((job) => job.payload.fail === "whole call");
  const runs = jobs.map((job) => [job.jobId, job.fencingToken, job.redelivered === true && job.suspect !== false]);
  record("batch", undefined, { queue, runs, max_size: BATCH_SIZE, raises });
  await sleep(200);
  if (raises) throw new FatalError("raised by the drill");
  return jobs.map(outcomeInBatch);
}

const handlers = { [queue]: byName({ batched: batch(batched, { maxSize: BATCH_SIZE, maxWaitS: 0.3 }) }) };
const worker = new Worker(new Client(), handlers, { concurrency: 2 * BATCH_SIZE, leaseS: 6, graceS: 1 });
record("ready", undefined, { pid: process.pid });
worker.run().then(() => process.exit());

/** Waits, signals and earned attempts against the node at `WHEELSCHED_URL`, which `tests/e2e/test_typescript.py` starts. */

import assert from "node:assert/strict";
import { type TestContext, test } from "node:test";
import { setTimeout as pause } from "node:timers/promises";
import * as sdk from "wheelsched";

assert.ok(process.env.WHEELSCHED_URL, "these tests need a node of their own; run them with pytest");
const client = new sdk.Client();
const { jobs } = client;
const DAY = { timeoutS: 86_400 };
const ONCE = { retry: { maxAttempts: 1 } };
let queueCount = 0;

function start(t: TestContext, handler: sdk.Handler, queue = `waits-${++queueCount}`, own = client) {
  const worker = new sdk.Worker(own, { [queue]: handler }, { handleSignals: false, concurrency: 1 }).on("failed", () => {});
  const running = worker.run();
  const close = () => Promise.all([worker.close(), running]);
  t.after(close);
  return { queue, close };
}

async function until(job: sdk.Job, isReached: (current: sdk.Job) => unknown): Promise<sdk.Job> {
  for (;;) {
    const current = await jobs.get(job);
    if (isReached(current)) return current;
    assert.equal(current.finishedAt, undefined, `${current.status}: ${JSON.stringify(current.lastError)}`);
    await pause(10);
  }
}

const asleep = (job: sdk.Job) => until(job, (current) => current.waitingFor);
const ended = (job: sdk.Job) => until(job, (current) => current.finishedAt);
const paid: sdk.Handler = (job) => job.waitFor("paid", DAY);

test("a sleeper takes no slot and no attempt, and after a deployment a signal wakes it without repeating a step", async (t) => {
  let reservedCount = 0;
  const handler: sdk.Handler = async (job) => {
    await job.step("reserve", () => ++reservedCount);
    return job.waitFor("is_paid", DAY);
  };
  const { queue, close } = start(t, handler);
  const first = await asleep(await jobs.create(queue, null, { ...ONCE, jobKey: "order-7" }));
  await asleep(await jobs.create(queue, null, ONCE));
  assert.deepEqual([first.attempt, first.waitingFor, (await jobs.waiting(first)).reasons[0]?.code], [0, "is_paid", "sleeping"]);
  await close();
  start(t, handler, queue);
  await jobs.run(first);
  assert.equal((await asleep(first)).nextAttemptAt, first.nextAttemptAt);
  const value = { amount_due: 2n ** 63n, myKey: 1 };
  assert.equal(await jobs.signal((await jobs.findByKey(queue, "order-7"))[0] as sdk.Job, "is_paid", value), true);
  assert.deepEqual([(await ended(first)).result, reservedCount], [value, 2]);
  assert.deepEqual([await jobs.signal(first, "is_paid", value), await jobs.signal(first, "is_paid", 2)], [true, false]);
  await assert.rejects(jobs.signal(first, "other"), sdk.JobFinishedError);
});

test("a wait gets a signal that comes early, while the handler unwinds, or while the job is dead", async (t) => {
  const { queue } = start(t, async (job) => {
    if (job.attempt === 1) throw new sdk.FatalError("a bug");
    const early = [await job.waitFor("early", DAY), await job.waitFor("dead", DAY)];
    return [...early, await job.waitFor("unwinding", DAY).finally(() => jobs.signal(job.jobId, "unwinding", 0))];
  });
  const job = await jobs.create(queue, null, { delayS: 86_400 });
  await jobs.signal(job, "early");
  await jobs.run(job);
  await ended(job);
  await jobs.signal(job, "dead", false);
  await jobs.redrive(job);
  assert.deepEqual((await ended(job)).result, [true, false, 0]);
});

test("a wait times out with undefined, and then rejects its signal", async (t) => {
  const { queue } = start(t, async (job) => {
    await job.sleep("past", -1);
    await job.sleep("constructor", 0.05);
    return typeof (await job.waitFor("paid", { timeoutS: 0.05 }));
  });
  const job = await ended(await jobs.create(queue, null, ONCE));
  assert.equal(job.result, "undefined");
  await assert.rejects(jobs.signal(job, "paid"), sdk.WaitEndedError);
});

test("a handler cannot skip a wait, or a step's snooze, by catching it", async (t) => {
  const calls: unknown[] = [];
  const snooze = () => Promise.reject(new sdk.Snooze(86_400, { count: false }));
  const { queue } = start(t, async (job, signal) => {
    try {
      if (job.payload === "snooze") await job.step("outer", () => job.step("poll", snooze).catch(() => {}));
      else await job.sleep("nap", 86_400);
    } catch (error) {
      calls.push([error instanceof sdk.StoppedError, signal.reason?.reason]);
      await job.step("refund", () => calls.push("refund")).catch(() => {});
      if (job.payload === "throw") throw new sdk.FatalError("the payment failed");
    }
  });
  for (const payload of ["return", "throw", "snooze"]) {
    const job = await until(await jobs.create(queue, payload, ONCE), ({ status }) => status === "RETRYING");
    assert.deepEqual([job.attempt, job.checkpoint], [0, undefined]);
  }
  assert.deepEqual(calls, Array(3).fill([true, "waiting"]));
});

test("a wait beside or inside other work, a repeated name, a wrong argument and a batch each get a clear error", async (t) => {
  const cases: Array<[RegExp, sdk.Handler]> = [
    [/wait in turn/, (job) => job.step("outer", () => job.sleep("nap", 60))],
    [/wait in turn/, (job) => Promise.all([job.sleep("a", 60), job.sleep("b", 60)])],
    [/wait in turn/, (job) => Promise.race([job.waitFor("a", DAY), job.waitFor("b", DAY)])],
    [/wait in turn/, (job) => Promise.allSettled([job.sleep("nap", 60), job.step("work", () => 1)])],
    [/wait in turn/, (job) => Promise.all([job.step("work", () => pause(1)), job.sleep("nap", 60)])],
    [/already waited for "nap"/, (job) => job.sleep("nap", 0).then(() => job.sleep("nap", 0))],
    [/needs a name first/, (job) => job.sleep(60 as never, 60)],
    [/1 to 128 characters/, (job) => job.sleep("", 60)],
    [/at most 31622400 seconds, not NaN/, (job) => job.sleep("nap", Number.NaN)],
    [/needs a timeout/, (job) => job.waitFor("paid", 60 as never)],
    [/timeout/, (job) => job.waitFor("paid", { timeout: 60 } as never)],
    [/not available in a batch/, sdk.batch(([job]) => (job as never as sdk.ActiveJob).sleep("nap", 60), { maxSize: 1 })],
  ];
  const { queue } = start(t, (job, signal) => cases[job.payload as number]?.[1](job, signal));
  for (const [index, [message]] of cases.entries()) {
    const job = await ended(await jobs.create(queue, index, index < 5 ? {} : ONCE));
    assert.deepEqual([job.status, job.attempt], ["DEAD", 1]);
    assert.match((job.lastError as Error).message, message);
  }
});

test("a wrong signal is rejected, and nothing is stored", async () => {
  const job = await jobs.create("unworked", null);
  await assert.rejects(jobs.signal(job, "paid", null), sdk.InvalidRequestError);
  await assert.rejects(jobs.signal(job, ""), sdk.InvalidRequestError);
  await assert.rejects(jobs.signal(job, "paid", "x".repeat(70_000)), sdk.PayloadTooLargeError);
  assert.equal(await jobs.signal(job, "paid", 7), true);
});

test("a wait that the node rejects fails the attempt, even if the handler catches that", async (t) => {
  const { queue } = start(t, (job) => job.sleep("one too many", 0).catch(() => "skipped"));
  const job = await jobs.create(queue, null, { ...ONCE, delayS: 86_400 });
  for (let first = 0; first < 1_000; first += 50) {
    await Promise.all(Array.from({ length: 50 }, (_, index) => jobs.signal(job, `s${first + index}`)));
  }
  await jobs.run(job);
  assert.match(((await ended(job)).lastError as Error).message, /1,000 waits/);
});

test("a codec encodes a signal's value, and a worker without it snoozes the job", async (t) => {
  const reversed = (data: Buffer) => Buffer.from(data).reverse();
  const sealed = new sdk.Client({ codec: { encode: reversed, decode: reversed } });
  const job = await jobs.create("sealed-waits", null, ONCE);
  await sealed.jobs.signal(job, "paid", "card 4242");
  const { close } = start(t, paid, job.queue);
  assert.equal((await until(job, ({ status }) => status === "RETRYING")).attempt, 0);
  await close();
  start(t, paid, job.queue, sealed);
  await jobs.run(job);
  assert.equal((await sealed.jobs.wait(job)).result, "card 4242");
});

test("a flow's task can wait, and a sleeper can be cancelled", async (t) => {
  const { queue } = start(t, paid);
  const flow = await jobs.create("flows-with-waits", null, { tasks: { pay: { queue } } });
  const task = await asleep((await jobs.list({ queue })).jobs[0] as sdk.Job);
  await assert.rejects(jobs.signal(flow, "paid"), /cannot wait/);
  await jobs.signal(task, "paid");
  assert.equal((await ended(flow)).status, "SUCCEEDED");
  assert.equal((await jobs.cancel(await asleep(await jobs.create(queue, null)))).status, "CANCELLED");
});

test("a new step earns attempts, and a checkpoint does not", async (t) => {
  const { queue } = start(t, async (job) => {
    if (job.payload === "checkpoints") await job.saveCheckpoint(job.attempt);
    else await job.step(`step ${Math.min(job.attempt, 4)}`, () => 1);
    throw new sdk.RetryError("again", { afterS: 0 });
  });
  for (const [payload, attempt] of [
    ["steps", 6],
    ["checkpoints", 3],
  ]) {
    assert.equal((await ended(await jobs.create(queue, payload, { retry: { maxAttempts: 3 } }))).attempt, attempt);
  }
});

test("running a running job ends its snooze, and a job that dies of snoozes is told the remedy", async (t) => {
  const { queue } = start(t, async (job) => {
    await jobs.run(job.jobId);
    throw new sdk.Snooze(86_400);
  });
  const job = await ended(await jobs.create(queue, null, { retry: { maxAttempts: 2 } }));
  assert.match((job.lastError as Error).message, /job\.sleep/);
});

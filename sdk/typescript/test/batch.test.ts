/** Handlers that take a batch, and changes to a running worker's concurrency. */

import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { type ActiveJob, type BatchHandler, batch, byName, Client, FatalError, type Handler, RetryError, Worker } from "wheelsched";
import { problem, type Received, until } from "./fake-node.js";
import { work } from "./fake-work.js";

const jobsOf = (...payloads: unknown[]) => payloads.map((payload) => ({ payload }));
const waiting = <Payload>(maxSize: number, handler: BatchHandler<Payload>) => batch(handler, { maxSize, maxWaitS: 60 }) as Handler;
const kinds = (completions: { outcome: string }[]) => completions.map(({ outcome }) => outcome);
const releases = (requests: { path: string }[]) => requests.filter(({ path }) => path.endsWith(":release")).length;

test("each job of a batch gets its own outcome, however the handler returns them", async (t) => {
  const each = async (payload: number) =>
    [7, Promise.reject(new FatalError("no")).catch((e) => e), new RetryError("later", { afterS: 5 })][payload];
  const throwing = async (payload: number) => (payload === 0 ? 7 : Promise.reject(await each(payload)));
  const handlers: BatchHandler<number>[] = [
    (jobs) => Promise.all(jobs.map((job) => each(job.payload))),
    (jobs) => Promise.allSettled(jobs.map((job) => throwing(job.payload))),
    (jobs) => jobs.map((job) => throwing(job.payload)),
    (jobs) => jobs.reverse().map((job) => throwing(job.payload)),
  ];
  for (const handler of handlers) {
    const counted = t.mock.fn(handler);
    const outcomes = await (await work(t, jobsOf(0, 1, 2), waiting(3, counted))).outcomes();
    assert.deepEqual(kinds(outcomes), ["succeeded", "fatal_failure", "retryable_failure"]);
    assert.deepEqual([outcomes[0]?.result, outcomes[2]?.retry_after_s, counted.mock.callCount()], [7, 5, 1]);
  }
});

test("a poisoned job fails alone, and the second call gets the payloads as they were sent", async (t) => {
  const sizes: number[] = [];
  const handler = waiting<string[]>(3, (jobs) => {
    sizes.push(jobs.length);
    if (jobs.map((job) => job.payload.pop()).includes("poison")) throw new FatalError("poisoned");
  });
  const { outcomes, problems } = await work(t, jobsOf(["a"], ["poison"], ["b"]), byName({}, handler));
  assert.deepEqual(kinds(await outcomes()), ["succeeded", "fatal_failure", "succeeded"]);
  assert.deepEqual(sizes, [3, 1, 1, 1]);
  assert.match(problems.join(), /a batch in queue q failed, so 3 of its jobs/);
});

test("a partial batch runs after the longest wait, and only the jobs that may have hung or crashed a call run alone", async (t) => {
  const sizes: number[] = [];
  const handler = batch((jobs) => ({ rowCount: sizes.push(jobs.length) }), { maxSize: 10, maxWaitS: 0.02 });
  const redelivered = [false, false, true, true, undefined, undefined].map((suspect) => ({ redelivered: true, suspect }));
  const { outcomes } = await work(t, [{}, ...redelivered], handler);
  assert.deepEqual(kinds(await outcomes()), Array(7).fill("succeeded"));
  assert.deepEqual(sizes.sort(), [1, 1, 1, 1, 3]);
});

test("outcomes that cannot be matched with jobs are neither a success nor repeated", async (t) => {
  for (const returned of [
    [1],
    new Map(),
    [1, 2].values(),
    new Set([new Error("one")]),
    new Error("one"),
    { job: new Error("one") },
    [FatalError, Error],
    RetryError,
  ]) {
    const handler = t.mock.fn(() => returned);
    const outcomes = await (await work(t, jobsOf(1, 2), waiting(2, handler))).outcomes();
    assert.deepEqual(kinds(outcomes), ["fatal_failure", "fatal_failure"]);
    assert.match(outcomes[0]?.error?.message ?? "", /the batch handler returned/);
    assert.equal(handler.mock.callCount(), 1);
  }
});

test("an empty array, and a collection without errors, are the success of all", async (t) => {
  for (const returned of [[], new (class Rows extends Array {})(), new Set([1]), Buffer.from("ok")]) {
    const { outcomes } = await work(
      t,
      jobsOf(1, 2),
      waiting(2, () => returned),
    );
    assert.deepEqual(kinds(await outcomes()), ["succeeded", "succeeded"]);
  }
});

test("a timeout releases the jobs as suspects if the handler returns no outcomes on the abort", async (t) => {
  for (const returned of [undefined, [], [1]]) {
    const handler = waiting(2, (_jobs, signal) => once(signal, "abort").then(() => returned));
    const { completions, requests } = await work(t, [{ timeout_s: 0.05 }, {}], handler);
    await until(() => releases(requests) === 2);
    assert.deepEqual([completions.size, requests.filter(({ body }) => body?.suspect).length], [0, 2]);
  }
});

test("a suspect is released even if the node does not know that field", async (t) => {
  const handler = waiting(2, (_jobs, signal) => once(signal, "abort").then(() => {}));
  const intercept = ({ body }: Received) => (body?.suspect ? problem(400, "invalid-request") : undefined);
  const { completions, requests } = await work(t, [{ timeout_s: 0.05 }, {}], handler, { intercept });
  await until(() => releases(requests) === 4);
  assert.equal(completions.size, 0);
});

test("a batch of one that returns nothing on its timeout has timed out, whereas its listed outcome counts", async (t) => {
  for (const returned of [undefined, [1]]) {
    const { outcomes } = await work(
      t,
      [{ timeout_s: 0.05 }],
      waiting(1, (_jobs, signal) => once(signal, "abort").then(() => returned)),
    );
    assert.deepEqual(kinds(await outcomes()), [returned ? "succeeded" : "retryable_failure"]);
  }
});

test("a place in the array that a stopped handler has not filled is no success", async (t) => {
  const handler = waiting(3, (_jobs, signal) => once(signal, "abort").then(() => ["sent", undefined, null]));
  const { completions, requests } = await work(t, [{ timeout_s: 0.05 }, {}, {}], handler);
  await until(() => releases(requests) + completions.size === 3);
  assert.deepEqual(kinds([...completions.values()]), ["succeeded"]);
});

for (const stop of ["timeout", "shutdown"]) {
  for (const form of ["promises", "allSettled"]) {
    test(`only the unfinished job of a batch with ${form} is released after a ${stop}`, async (t) => {
      const sent: unknown[] = [];
      const handler = waiting<number>(3, (jobs) => {
        const sending = jobs.map((job) => sleep(job.payload, null, { signal: job.signal }).then(() => sent.push(job.payload)));
        return form === "promises" ? sending : Promise.allSettled(sending);
      });
      const jobs = [{ payload: 0 }, { payload: 600_000, timeout_s: stop === "timeout" ? 0.2 : 3600 }, { payload: 1 }];
      const { worker, completions, requests } = await work(t, jobs, handler, { graceS: 0 });
      await until(() => sent.length === 2 && (form === "allSettled" || completions.size === 2));
      await (stop === "timeout" ? until(() => releases(requests) === 1 && completions.size === 2) : worker.close());
      const released = requests.filter(({ path }) => path.endsWith(":release")).map(({ path, body }) => [path, body?.suspect]);
      assert.deepEqual(released, [["/v1/attempts/1:release", stop === "timeout" || undefined]]);
      assert.deepEqual([kinds([...completions.values()]), sent.length], [["succeeded", "succeeded"], 2]);
    });
  }
}

test("batches that take all the slots together do not wait", { timeout: 50_000 }, async (t) => {
  const handler = byName({ a: waiting(100, () => {}), b: waiting(100, () => {}) });
  const jobs = Array.from({ length: 20 }, (_, index) => ({ labels: { task: index % 2 ? "a" : "b" } }));
  const { completions } = await work(t, jobs, handler, { concurrency: 4 });
  await until(() => completions.size > 20 - 4);
});

test("a batch does not wait while a limit holds its queue back", { timeout: 50_000 }, async (t) => {
  let askedCount = 0;
  const intercept = ({ body }: Received) =>
    body?.heartbeats && { body: { results: body.heartbeats.map(() => ({ status: 200, queue_full: ++askedCount > 1 })) } };
  const { outcomes } = await work(
    t,
    jobsOf(1, 2),
    waiting(5, (jobs) => jobs.map(() => askedCount > 1)),
    { intercept, leaseS: 600 },
  );
  assert.deepEqual(
    (await outcomes()).map(({ result }) => result),
    [true, true],
  );
});

test("cancelling one job, or losing its lease, does not abort its batch", async (t) => {
  for (const news of [
    { status: 200, cancel_requested: true },
    { status: 409, problem: problem(409, "stale-lease").body },
  ]) {
    const handler = waiting(2, async (jobs, signal) => {
      const [victim] = jobs;
      victim?.updateProgress(1); // This brings the next heartbeat forward.
      await until(() => victim?.signal.aborted);
      return [victim?.signal.reason, signal.aborted];
    });
    const { completions, worker } = await work(t, jobsOf(1, 2), handler, {
      intercept: ({ body }) =>
        body?.heartbeats && {
          body: { results: body.heartbeats.map(({ token }: { token: string }) => (token === "0" ? news : { status: 200 })) },
        },
    });
    await until(() => completions.has("1"));
    await worker.close();
    assert.deepEqual([completions.get("0")?.outcome, completions.get("1")?.result], [news.status === 200 ? "cancelled" : undefined, false]);
  }
});

test("a job that is cancelled while it waits for its batch or its turn does not reach the handler", async (t) => {
  for (const redelivered of [false, true]) {
    const seen: unknown[] = [];
    const record: BatchHandler<number> = async (jobs) => {
      seen.push(...jobs.map((job) => job.payload));
      await sleep(60);
    };
    const jobs = jobsOf(0, 1).map((job) => ({ ...job, redelivered }));
    const beat = ({ token }: { token: string }) => ({ status: 200, cancel_requested: token === "1" });
    const { outcomes } = await work(t, jobs, batch(record, { maxSize: 10, maxWaitS: 0.06 }) as Handler, {
      leaseS: 600,
      intercept: ({ body }) => body?.heartbeats && { body: { results: body.heartbeats.map(beat) } },
    });
    assert.deepEqual([kinds(await outcomes()), seen], [["succeeded", "cancelled"], [0]]);
  }
});

test("a batch runs although no node answers its heartbeat", async (t) => {
  const handler = batch(() => {}, { maxSize: 10, maxWaitS: 0.06 });
  const { outcomes, requests } = await work(t, jobsOf(0, 1), handler, { leaseS: 600, intercept: ({ body }) => body?.heartbeats && "hang" });
  assert.deepEqual(kinds(await outcomes()), ["succeeded", "succeeded"]);
  assert.equal(requests.filter(({ body }) => body?.heartbeats).length, 1);
});

test("a batch that can no longer grow runs at once", { timeout: 50_000 }, async (t) => {
  const changes = [(w: Worker) => w.close(), (w: Worker) => w.pause(), (w: Worker) => Object.assign(w, { concurrency: 2 })];
  for (const change of changes) {
    const inner = waiting(10, (jobs) => jobs.map(() => jobs.length));
    const wrapper = t.mock.fn<Handler>((job, signal) => inner(job, signal));
    const { worker, outcomes } = await work(t, jobsOf(1, 2), wrapper);
    await until(() => wrapper.mock.callCount() === 2);
    await change(worker);
    assert.deepEqual(
      (await outcomes()).map(({ result }) => result),
      [2, 2],
    );
  }
});

test("the end of the grace period releases a running batch", async (t) => {
  const handler = t.mock.fn<BatchHandler>(async (_jobs, signal) => {
    await once(signal, "abort");
    signal.throwIfAborted();
  });
  const { worker, requests, completions } = await work(t, jobsOf(1, 2, 3), waiting(3, handler), { graceS: 0 });
  await until(() => handler.mock.callCount());
  await worker.close();
  assert.deepEqual([releases(requests), completions.size, handler.mock.callCount()], [3, 0, 1]);
});

test("steps are not available in a batch", async (t) => {
  const { outcomes } = await work(
    t,
    jobsOf(1),
    waiting(1, ([job]) => (job as unknown as ActiveJob).step("s", () => 1)),
  );
  assert.match((await outcomes())[0]?.error?.message ?? "", /not available in a batch/);
});

test("wrong sizes are rejected at once", () => {
  for (const maxSize of [0, 1001, 2.5, "3", undefined]) assert.throws(() => batch(() => {}, { maxSize } as never), /maxSize/);
  for (const maxWaitS of [-1, 61, Number.NaN]) assert.throws(() => batch(() => {}, { maxSize: 2, maxWaitS }), /maxWaitS/);
  const worker = new Worker(new Client({ urls: "http://127.0.0.1:1" }), { q: () => {} });
  for (const concurrency of [0, Number.NaN, "4", 100_001]) assert.throws(() => Object.assign(worker, { concurrency }), /concurrency/);
  assert.equal(worker.concurrency, 10);
});

test("assigning concurrency raises and lowers it", async (t) => {
  const finishers: (() => void)[] = [];
  const handler = () => (finishers.length < 4 ? new Promise<void>((resolve) => finishers.push(resolve)) : undefined);
  const { worker, requests, outcomes } = await work(t, Array(7).fill({}), handler, { concurrency: 1 });
  await until(() => finishers.length === 1);
  worker.concurrency = 4;
  await until(() => finishers.length === 4);
  worker.concurrency = 1;
  const before = requests.length;
  for (const finish of finishers) finish();
  await outcomes();
  assert.deepEqual(new Set(requests.slice(before).flatMap(({ body }) => body?.max ?? [])), new Set([1]));
});

test("a pause ends the long poll and waits for the running job, and resume claims again", async (t) => {
  let finish: (() => void) | undefined;
  const { worker, requests, completions } = await work(
    t,
    [{}],
    () =>
      new Promise<void>((resolve) => {
        finish = resolve;
      }),
  );
  const claims = () => requests.filter(({ path }) => path === "/v1/claims").length;
  await until(() => finish && claims() === 2);
  let hasPaused = false;
  void worker.pause().then(() => {
    hasPaused = true;
  });
  await until(() => requests.some(({ path }) => path.endsWith(":abandon")));
  assert.deepEqual([worker.isPaused(), hasPaused], [true, false]);
  finish?.();
  await until(() => hasPaused && completions.size === 1);
  assert.equal(claims(), 2);
  worker.resume();
  await until(() => claims() === 3);
});

test("claimed jobs that a pause or a lower concurrency leaves no room for are released", async (t) => {
  for (const change of [(w: Worker) => w.pause(true), (w: Worker) => Object.assign(w, { concurrency: 1 })]) {
    const handler = t.mock.fn(() => void change(running.worker));
    const running: Awaited<ReturnType<typeof work>> = await work(t, Array(3).fill({}), handler);
    await until(() => releases(running.requests) === 2 && running.completions.size === 1);
    assert.equal(handler.mock.callCount(), 1);
  }
});

/** What the conformance suite leaves open: routing, events, and handlers that misbehave. */

import assert from "node:assert/strict";
import { spawnSync } from "node:child_process";
import { type TestContext, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { byName, FatalError, type Handler, RetryError, Snooze, StoppedError, Worker } from "wheelsched";
import { clientOf, problem, type Received, until } from "./fake-node.js";
import { type Completion, work } from "./fake-work.js";

test("a worker reports that it has stopped", async (t) => {
  const { outcomes, requests } = await work(t, [{}], () => {}, { name: "mailer-1" });
  await outcomes();
  await until(() => requests.some(({ path, body }) => path === "/v1/workers:stopped" && body.worker === "mailer-1"));
});

test("a busy worker never exceeds its concurrency, and its claims carry the outcomes", async (t) => {
  let [running, most] = [0, 0];
  const handler = async () => {
    most = Math.max(most, ++running);
    await new Promise(setImmediate);
    running--;
  };
  const { outcomes, requests } = await work(t, Array(1000).fill({}), handler, { concurrency: 50 });
  assert.equal((await outcomes()).length, 1000);
  assert.equal(most, 50);
  assert.ok(requests.length < 100, `${requests.length} requests`);
  assert.ok(requests.some(({ body }) => body.max && body.completions));
});

test("what a handler throws decides the outcome", async (t) => {
  class CardError extends Error {}
  const thrown = [new FatalError("no"), new RetryError("later", { afterS: 7 }), new Snooze(9), new CardError("odd"), "text", undefined];
  const jobs = thrown.map((_, payload) => ({ payload }));
  const { outcomes } = await work(t, jobs, (job) => Promise.reject(thrown[job.payload as number]));
  assert.deepEqual(
    (await outcomes()).map(({ outcome, error, retry_after_s }) => [outcome, error?.type, error?.message, retry_after_s]),
    [
      ["fatal_failure", "FatalError", "no", undefined],
      ["retryable_failure", "RetryError", "later", 7],
      ["retryable_failure", "Snooze", undefined, 9],
      ["retryable_failure", "CardError", "odd", undefined],
      ["retryable_failure", "Error", "text", undefined],
      ["retryable_failure", "Error", "undefined", undefined],
    ],
  );
});

test("errors from another copy of the package decide the outcome too", async (t) => {
  const loaded = { ...require.cache };
  for (const path of Object.keys(loaded)) delete require.cache[path];
  const other: typeof import("wheelsched") = require("wheelsched");
  Object.assign(require.cache, loaded);
  assert.notEqual(other.FatalError, FatalError);
  class Declined extends other.FatalError {}
  const namesake = Object.assign(new Error("from another library"), { name: "FatalError" });
  const thrown = [new Declined("no"), new other.RetryError("later", { afterS: 7 }), new other.Snooze(9), namesake];
  const jobs = thrown.map((_, payload) => ({ payload }));
  const { outcomes } = await work(t, jobs, (job) => Promise.reject(thrown[job.payload as number]));
  assert.deepEqual(
    (await outcomes()).map(({ outcome, retry_after_s }) => [outcome, retry_after_s]),
    [
      ["fatal_failure", undefined],
      ["retryable_failure", 7],
      ["retryable_failure", 9],
      ["retryable_failure", undefined],
    ],
  );
  assert.ok(new other.StoppedError("timeout") instanceof StoppedError && !(new FatalError("no") instanceof Declined));
});

test("a huge error with broken text is cut to what the server keeps", async (t) => {
  const { outcomes } = await work(t, [{}], () => Promise.reject(new Error(`\ud800${"\u0001é".repeat(50_000)}`)));
  const text = JSON.stringify((await outcomes())[0]?.error);
  assert.ok(Buffer.byteLength(text) <= 4096 && text.includes("\ufffd"), text);
});

test("a result that cannot be stored leaves the job succeeded, and spoils no other", async (t) => {
  const circular: { self?: unknown } = {};
  circular.self = circular;
  const results = [circular, () => {}, "x".repeat(64 * 1024 * 1024), "poison", "fine"];
  const jobs = results.map((_, payload) => ({ payload }));
  const intercept = ({ text }: Received) => (text.includes("poison") ? problem(400, "invalid-request") : undefined);
  const { outcomes, problems } = await work(t, jobs, (job) => results[job.payload as number], { intercept });
  assert.deepEqual(
    (await outcomes()).map(({ outcome, result, error }) => [outcome, result ?? error?.type]),
    [...Array(4).fill(["succeeded", "ResultRefused"]), ["succeeded", "fine"]],
  );
  assert.equal(problems.filter((message) => message.includes("succeeded without a result")).length, 4);
});

test("byName routes by the task label", async (t) => {
  const handler = byName({ refund: () => "refunded" }, () => "unnamed");
  const { outcomes } = await work(t, [{ labels: { task: "refund" } }, {}], handler);
  assert.deepEqual(
    (await outcomes()).map(({ result }) => result),
    ["refunded", "unnamed"],
  );
});

test("byName hands back a job that it does not know for five minutes, and again after a redrive", (t) => {
  let nowMs = 0;
  t.mock.method(performance, "now", () => nowMs);
  const warn = t.mock.method(process, "emitWarning", () => {});
  const handler = byName({ refund: () => "refunded" }, () => "unnamed");
  const run = (attemptBase: number) => () =>
    handler({ jobId: "a", queue: "q", name: "constructor", attemptBase } as Parameters<Handler>[0], new AbortController().signal);
  assert.throws(run(0), { name: "Snooze", count: false, afterS: 1 });
  assert.equal(warn.mock.callCount(), 0, "this is normal during a deployment");
  nowMs = 299_000;
  assert.throws(run(0), { name: "Snooze", count: false });
  assert.equal(warn.mock.callCount(), 1);
  nowMs = 300_000;
  assert.throws(run(0), { name: "UnknownTask", message: 'queue q has no handler named "constructor"; it has refund' });
  assert.throws(run(6), { name: "Snooze", count: false });
});

test("a listener that throws does not disturb the worker, and logged text is escaped", async (t) => {
  const logged = t.mock.method(console, "error", () => {});
  const { worker, outcomes } = await work(t, [{}, {}], () => "done", { concurrency: 1 });
  worker.on("completed", (_job, result) => assert.fail(`${result}\u001b[2J\nforged`));
  assert.equal((await outcomes()).length, 2);
  assert.match(logged.mock.calls[1]?.arguments[1], /threw: .*done\\u001b\[2J\n {2}forged/);
});

test("an async listener's error is logged, and the other jobs finish", async (t) => {
  const logged = t.mock.method(console, "error", () => {});
  let claims = 0;
  const intercept = ({ path }: Received) => (path === "/v1/claims" && ++claims === 1 ? problem(500, "internal") : undefined);
  const handler: Handler = (job) => (job.payload ? sleep(20) : Promise.reject(new FatalError("declined")));
  const { worker, outcomes } = await work(t, [{}, { payload: 1 }], handler, { intercept });
  const alert = () => Promise.reject(new Error("the alert failed"));
  worker.on("error", alert).once("failed", alert).on("completed", alert);
  assert.deepEqual(
    (await outcomes()).map(({ outcome }) => outcome),
    ["fatal_failure", "succeeded"],
  );
  await until(() => logged.mock.callCount() >= 3);
  const events = logged.mock.calls.map((call) => /for "(\w+)" threw: Error: the alert failed/.exec(call.arguments[1])?.[1]);
  assert.deepEqual(new Set(events), new Set(["error", "failed", "completed"]));
});

test("a handler that ignores its signal is abandoned at shutdown, and its job is not released", async (t) => {
  let signal: AbortSignal | undefined;
  const handler: Handler = (_job, given) => {
    signal = given;
    return new Promise(() => {});
  };
  const { worker, problems, requests } = await work(t, [{}], handler, { graceS: 0 });
  await until(() => signal);
  await worker.close();
  assert.equal(signal?.reason.reason, "shutdown");
  assert.match(problems.join(), /abandoned/);
  assert.ok(!requests.some(({ path, body }) => path.endsWith(":release") || body.completions));
});

for (const isInTime of [true, false]) {
  test(`a handler that ignores its timeout loses its slot, and ${isInTime ? "can still succeed" : "later its lease"}`, async (t) => {
    t.mock.timers.enable({ apis: ["setTimeout"] });
    let finish: ((result: string) => void) | undefined;
    const handler: Handler = (job) => job.payload ?? new Promise((resolve) => (finish = resolve));
    const { worker, problems, requests } = await work(t, [{ timeout_s: 2 }, { payload: "next" }], handler, { concurrency: 1 });
    const results = () => requests.flatMap(({ body }) => body?.completions ?? []).map(({ result }) => result);
    await until(() => finish);
    for (const ms of [2_000, 10_000]) t.mock.timers.tick(ms);
    await until(() => results().length > 0);
    t.mock.timers.tick(isInTime ? 49_999 : 50_000);
    finish?.("late");
    await worker.close();
    assert.deepEqual(results(), isInTime ? ["next", "late"] : ["next"]);
    assert.equal(/was abandoned/.test(problems.join()), !isInTime);
    assert.equal(requests[0]?.headers["wheelsched-enforces-timeouts"], "true");
  });
}

test("a worker whose claims are invalid stops with the error", async (t) => {
  const { running } = await work(t, [], () => {}, { intercept: () => problem(400, "invalid-request") });
  await assert.rejects(running, { name: "InvalidRequestError" });
});

test("bad options are rejected at once", (t) => {
  const client = clientOf(t, "http://127.0.0.1:1");
  assert.throws(() => new Worker(client, {}), /the number of queues with a handler/);
  assert.throws(() => new Worker(client, { q: {} as never }), /must be a function/);
  assert.throws(() => new Worker(client, { q() {} }, { concurrency: 0 }), /concurrency must be a number from 1/);
  assert.throws(() => new Worker({} as never, { q() {} }), /expected a wheelsched Client/);
});

test("the errors inside an AggregateError are stored", async (t) => {
  const inner = [new Error("connect ECONNREFUSED ::1:9"), new Error("connect ECONNREFUSED 127.0.0.1:9")];
  const { outcomes } = await work(t, [{}], () => Promise.reject(Object.assign(new AggregateError(inner), { code: "ECONNREFUSED" })));
  const error = (await outcomes())[0]?.error;
  assert.equal(error?.message, "ECONNREFUSED: connect ECONNREFUSED ::1:9; connect ECONNREFUSED 127.0.0.1:9");
  assert.match(error?.traceback ?? "", /Code: ECONNREFUSED\nContains: Error: connect ECONNREFUSED ::1:9\n.*Contains: .*127.0.0.1:9/s);
});

test("the repeat of a signal is absorbed, and a later one is left to end the process", async (t) => {
  const { running, requests } = await work(t, [], () => {}, { handleSignals: true });
  await until(() => requests.length > 0);
  const before = process.listenerCount("SIGTERM");
  t.mock.timers.enable({ apis: ["setTimeout"] });
  process.emit("SIGTERM", "SIGTERM");
  await running;
  assert.equal(process.listenerCount("SIGTERM"), before);
  t.mock.timers.tick(500);
  assert.equal(process.listenerCount("SIGTERM"), before - 1);
});

test("checkpoints carry growing numbers, and a resent one keeps its number", async (t) => {
  let tries = 0;
  const intercept = ({ path }: Received) => (path.endsWith(":checkpoint") ? (tries++ ? { body: {} } : "drop") : undefined);
  const handler: Handler = async (job) => {
    await job.saveCheckpoint({});
    await job.step("charge", () => 1);
  };
  const { outcomes, requests } = await work(t, [{}], handler, { intercept });
  await outcomes();
  const numbers = requests.filter(({ path }) => path.endsWith(":checkpoint")).map(({ headers }) => headers["wheelsched-checkpoint-number"]);
  const first = Number(numbers[0]);
  assert.deepEqual(numbers.map(Number), [first, first, first + 1]);
  assert.ok(first >= 1);
});

test("a shutdown does not repeat a step whose result cannot be saved", async (t) => {
  let hasCharged = false;
  const handler: Handler = async (job, signal) => {
    await job.step("charge", () => () => "a function").catch(() => {});
    hasCharged = true;
    await new Promise((_, reject) => signal.addEventListener("abort", () => reject(signal.reason)));
  };
  const { worker, outcomes, requests } = await work(t, [{}], handler, { graceS: 0 });
  await until(() => hasCharged);
  await worker.close();
  assert.ok(!requests.some(({ path }) => path.endsWith(":release")));
  assert.equal((await outcomes())[0]?.error?.type, "CheckpointNotSaved");
});

test("children and upstream results are read with the attempt's lease", async (t) => {
  const body = { tasks: { a: { job_id: "a", status: "SUCCEEDED" } }, result: 7, jobs: [{ result: 8 }], next_cursor: null };
  const intercept = ({ method, headers }: Received) =>
    method !== "GET" ? undefined : headers["wheelsched-lease"] === "0" ? { body } : problem(403, "forbidden");
  const handler: Handler = async (job) => {
    const results = [await job.upstream("a")];
    for await (const child of job.iterateChildren()) results.push(child.result);
    return results;
  };
  const { outcomes } = await work(t, [{ job_id: "j", flow_run: "f", children: {} }], handler, { intercept });
  assert.deepEqual((await outcomes())[0]?.result, [7, 8]);
});

test("work resumes after a 400 from a proxy", async (t) => {
  let claims = 0;
  const intercept = () => (claims++ < 2 ? { status: 400, body: "<h1>400 Bad Request</h1>" } : undefined);
  const { outcomes, running } = await work(t, [{}], () => 1, { intercept });
  const [[outcome]] = await Promise.all([outcomes(), running]);
  assert.equal(outcome?.result, 1);
});

test("an http:// URL for a TLS port ends the worker at once", async (t) => {
  const intercept = () => problem(400, "invalid-request", { detail: "this port requires TLS; use an https:// URL", requires_tls: true });
  const { running, requests } = await work(t, [], () => 1, { intercept });
  await assert.rejects(Promise.race([running, until(() => requests.length > 2)]), /requires TLS/);
});

test("steps start until the grace period is over", async (t) => {
  const handler: Handler = async (job) => {
    void worker.close();
    // Timers fire in order, so this one precedes the end of the grace period even on a busy machine.
    await new Promise((resolve) => setTimeout(resolve, 150));
    return job.step("ship", () => "shipped").catch(() => "refunded");
  };
  const { worker, running, requests } = await work(t, [{}], handler, { graceS: 0.2 });
  await running;
  assert.ok(requests.some(({ path }) => path.endsWith(":checkpoint")));
});

test("a save is retried for longer than a minute", async (t) => {
  const now = performance.now.bind(performance);
  let tries = 0;
  t.mock.method(performance, "now", () => now() + (tries > 0 ? 70_000 : 0));
  const intercept = ({ path }: Received) => (path.endsWith(":checkpoint") && tries++ < 8 ? problem(503, "unavailable") : undefined);
  const { outcomes } = await work(t, [{}], (job) => job.step("charge", () => 1), { intercept, leaseS: 300 });
  await until(() => tries > 0);
  assert.equal((await outcomes())[0]?.result, 1);
});

test("a step is saved whatever its result's type, and what JSON has lost throws in every attempt", async (t) => {
  const circular: Record<string, unknown> = {};
  circular.self = circular;
  let calls = 0;
  const handler: Handler = async (job) => {
    const found = await job.step("find", () => ({ call: ++calls, tags: new Set([1]), scores: [1, Number.NaN], at: new Date(0) }));
    const response = await job.step("send", () => circular);
    await job.saveCheckpoint({ position: 1 });
    assert.throws(() => found.tags.has(1), /result.tags of step "find" has no JSON form/);
    assert.throws(() => (found.scores[1] as number) + 1, /result.scores.1 of step/);
    assert.throws(() => response.self, /result of step "send"/);
    return { seen: [found.call, found.scores[0], found.at], checkpoint: job.checkpoint };
  };
  const run = async (checkpoint?: unknown) => (await (await work(t, [{ checkpoint }], handler)).outcomes())[0]?.result;
  const first = (await run()) as { seen: unknown; checkpoint: unknown };
  assert.deepEqual(first.seen, [1, 1, "1970-01-01T00:00:00.000Z"]);
  assert.deepEqual(await run(first.checkpoint), first);
});

test("a checkpoint keeps the saved steps, unless it clears them", async (t) => {
  const handler: Handler = async (job) => {
    const copy = job.checkpoint as object;
    await job.step("mail", () => 2);
    await job.saveCheckpoint({ position: 1 });
    assert.deepEqual(job.checkpoint, { position: 1, steps: { charge: 1, mail: 2 } });
    await job.saveCheckpoint({ ...copy, position: 2 });
    assert.deepEqual(job.checkpoint, { position: 2, steps: { charge: 1, mail: 2 } });
    for (const state of [3, null, { steps: 3 }]) await assert.rejects(job.saveCheckpoint(state), /this job has saved steps/);
    await job.saveCheckpoint({ steps: {} });
    await job.saveCheckpoint(3);
    return job.checkpoint;
  };
  const { outcomes } = await work(t, [{ checkpoint: { steps: { charge: 1 } } }], handler);
  assert.equal((await outcomes())[0]?.result, 3);
});

test("a step is not saved if a step inside it was refused", async (t) => {
  const intercept = ({ path }: Received) => (path.endsWith(":checkpoint") ? { body: { cancel_requested: true } } : undefined);
  const handler: Handler = (job) =>
    job.step("outer", async () => {
      for (const name of ["first", "second"]) await job.step(name, () => 1).catch(() => {});
    });
  const { outcomes, requests } = await work(t, [{}], handler, { intercept });
  assert.equal((await outcomes())[0]?.outcome, "cancelled");
  assert.deepEqual(requests.findLast(({ path }) => path.endsWith(":checkpoint"))?.body.state, { steps: { first: 1 } });
});

test("a refused step does not end the process, but the application's own unhandled rejection does", () => {
  const program = `
    const { withHarmlessStop } = require("./dist/worker/rejections.js");
    const { StoppedError } = require("./dist/worker/outcomes.js");
    (async () => await withHarmlessStop(Promise.reject(new StoppedError("shutdown")), () => false))();
    setImmediate(() => Promise.reject(new Error("its" + " own")));`;
  const { status, stderr } = spawnSync(process.execPath, ["-e", program], { encoding: "utf8" });
  assert.equal(status, 1);
  assert.match(stderr, /Error: its own/);
});

test("a step that hangs does not change the outcome that its handler chose", async (t) => {
  const handler: Handler = (job) => {
    void job.step("slow", () => new Promise(() => {}));
    if (job.payload) throw new FatalError("declined");
  };
  const { outcomes } = await work(t, [{ timeout_s: 1 }, { timeout_s: 1, payload: true }], handler);
  assert.deepEqual(
    (await outcomes()).map(({ outcome }) => outcome),
    ["succeeded", "fatal_failure"],
  );
});

for (const kind of ["checkpoints", "steps"]) {
  test(`a shutdown skips and cuts no item of a loop with ${kind} that catches each item's errors`, async (t) => {
    let [started, finished] = [0, 0];
    const handler: Handler = async (job, signal) => {
      const send = () => {
        if (++started === 2) void worker.close();
        return sleep(20, null, { signal }).then(() => finished++, String);
      };
      for (let next = 1; next <= 500; next++) {
        signal.throwIfAborted();
        if (kind === "steps") await job.step(`${next}`, send);
        else await send().then(() => job.saveCheckpoint(next));
      }
    };
    const { worker, running, requests } = await work(t, [{}], handler, { graceS: 0 });
    await running;
    const count = (verb: string) => requests.filter(({ path }) => path.endsWith(verb)).length;
    assert.deepEqual([finished, count(":checkpoint"), count(":release")], [started, started, 1]);
  });
}

for (const kind of ["checkpoint", "step"]) {
  test(`a shutdown lets a parallel step finish, and aborts the signal at the next ${kind}`, async (t) => {
    const seen: unknown[] = [];
    const handler: Handler = async (job, signal) => {
      const parallel = job.step("parallel", () => sleep(200, null, { signal }).then(() => seen.push("finished")));
      void worker.close();
      try {
        for (let item = 0; ; item++) {
          await (kind === "step" ? job.step(`${item}`, () => item) : job.saveCheckpoint({}));
          signal.throwIfAborted();
        }
      } finally {
        seen.push(signal.aborted);
        await parallel;
      }
    };
    const { worker, running, requests } = await work(t, [{}], handler, { graceS: 0 });
    await running;
    assert.deepEqual(seen, ["finished", true]);
    assert.ok(requests.some(({ path }) => path.endsWith(":release")));
  });
}

for (const hasLooked of [true, false]) {
  test(`a handler that returns after the grace period ${hasLooked ? "is released if it has" : "succeeds if it has not"} seen the abort`, async (t) => {
    const handler: Handler = async (_job, signal) => {
      void worker.close();
      await until(() => (hasLooked ? signal.aborted : Reflect.get(AbortSignal.prototype, "aborted", signal)));
    };
    const { worker, running, requests, completions } = await work(t, [{}], handler, { graceS: 0 });
    await running;
    assert.deepEqual([requests.some(({ path }) => path.endsWith(":release")), completions.size], [hasLooked, hasLooked ? 0 : 1]);
  });
}

for (const ending of ["throws", "returns"]) {
  test(`an aborted handler can save one more checkpoint, which ${ending === "throws" ? "stays" : "is undone"} if it ${ending}`, async (t) => {
    const handler: Handler = async (job, signal) => {
      void worker.close();
      await until(() => signal.aborted);
      await job.saveCheckpoint(1);
      await job.saveCheckpoint(1);
      if (ending === "throws") signal.throwIfAborted();
    };
    const { worker, running, requests } = await work(t, [{}], handler, { graceS: 0 });
    await running;
    assert.equal(requests.findLast(({ path }) => path.endsWith(":checkpoint"))?.body.state, ending === "throws" ? 1 : null);
    assert.ok(requests.some(({ path }) => path.endsWith(":release")));
  });
}

test("a step that has seen its timeout is not saved", async (t) => {
  const handler: Handler = (job, signal) => job.step("send", () => until(() => signal.aborted));
  const { outcomes, requests } = await work(t, [{ timeout_s: 0.05 }], handler);
  assert.equal((await outcomes())[0]?.outcome, "retryable_failure");
  assert.ok(!requests.some(({ path }) => path.endsWith(":checkpoint")));
});

for (const itemCount of [1, 9]) {
  test(`a timeout skips no item of a loop that catches the abort with ${itemCount} left`, async (t) => {
    const handler: Handler = async (job, signal) => {
      for (let item = 1; item <= itemCount; item++) {
        await sleep(60_000, null, { signal }).catch(String);
        await job.saveCheckpoint(item);
      }
    };
    const { outcomes, requests } = await work(t, [{ timeout_s: 0.05, checkpoint: 0 }], handler);
    assert.equal((await outcomes())[0]?.outcome, "retryable_failure");
    assert.equal(requests.findLast(({ path }) => path.endsWith(":checkpoint"))?.body.state, 0);
  });
}

test("a handler that has timed out can save its position and then throw", async (t) => {
  const handler: Handler = (job, signal) => sleep(60_000, null, { signal }).finally(() => job.saveCheckpoint(7));
  const { outcomes, requests } = await work(t, [{ timeout_s: 0.05 }], handler);
  assert.equal((await outcomes())[0]?.outcome, "retryable_failure");
  assert.equal(requests.findLast(({ path }) => path.endsWith(":checkpoint"))?.body.state, 7);
});

/** Runs `rest` after the grace period, in a job whose checkpoint is 0. Returns the last checkpoint and whether the job was released. */
async function afterGrace(t: TestContext, rest: Handler) {
  t.mock.method(console, "error", () => {});
  const timers = t.mock.method(globalThis, "setTimeout");
  const handler: Handler = async (job, signal) => {
    timers.mock.resetCalls();
    void worker.close();
    await until(() => timers.mock.calls.some((call) => call.arguments[1] === 5_000));
    return rest(job, signal);
  };
  const { worker, running, requests } = await work(t, [{ checkpoint: 0 }], handler, { graceS: 0 });
  await running;
  const saved = requests.filter(({ path }) => path.endsWith(":checkpoint")).at(-1)?.body.state;
  return { saved, isReleased: requests.some(({ path }) => path.endsWith(":release")) };
}

for (const obeys of [true, false]) {
  test(`a shutdown loses no item of a loop that saves its position first and ${obeys ? "obeys" : "ignores"} the signal`, async (t) => {
    let sent = 0;
    const end = await afterGrace(t, async (job, signal) => {
      for (let item = 1; item <= 4; item++) {
        await job.saveCheckpoint(item);
        sent++;
        if (obeys) await sleep(1, null, { signal });
      }
    });
    assert.deepEqual(end, { saved: sent, isReleased: obeys });
  });
}

const ABORT_CHECKS: Record<string, (signal: AbortSignal) => () => unknown> = {
  "a timer": (signal) => () => sleep(1, null, { signal }),
  throwIfAborted: (signal) => () => signal.throwIfAborted(),
  "AbortSignal.any": (signal) => {
    const derived = AbortSignal.any([signal]);
    return () => derived.throwIfAborted();
  },
  "a listener of AbortSignal.any": (signal) => {
    const own = new AbortController();
    AbortSignal.any([signal]).addEventListener("abort", () => own.abort());
    return () => own.signal.throwIfAborted();
  },
  "a listener": (signal) => {
    const own = new AbortController();
    signal.addEventListener("abort", () => own.abort(), { once: true });
    signal.throwIfAborted();
    return () => own.signal.throwIfAborted();
  },
};
for (const [source, checkOf] of Object.entries(ABORT_CHECKS)) {
  test(`a shutdown skips no item of a loop that catches the abort from ${source}`, async (t) => {
    let sent = 0;
    const end = await afterGrace(t, async (job, signal) => {
      const check = checkOf(signal);
      for (let item = 1; item <= 9; item++) {
        try {
          await check();
          sent++;
        } catch {}
        await job.saveCheckpoint(item);
      }
    });
    assert.deepEqual(end, { saved: sent, isReleased: true });
  });
}

test("on Deno, a shutdown skips no item of a loop that follows its signal without a trace", async (t) => {
  Reflect.set(process.versions, "deno", "2.9.0");
  t.after(() => Reflect.deleteProperty(process.versions, "deno"));
  let sent = 0;
  const end = await afterGrace(t, async (job, signal) => {
    for (let item = 1; item <= 9; item++) {
      if (!Reflect.get(AbortSignal.prototype, "aborted", signal)) sent++;
      await job.saveCheckpoint(item);
    }
  });
  assert.deepEqual(end, { saved: sent, isReleased: true });
});

test("a listener that earlier work has left on the signal does not make a loop repeat items", async (t) => {
  const end = await afterGrace(t, async (job, signal) => {
    signal.addEventListener("abort", () => {});
    for (let item = 1; item <= 4; item++) await job.saveCheckpoint(item);
  });
  assert.deepEqual(end, { saved: 4, isReleased: false });
});

test("a shutdown does not cut a step at a checkpoint inside it", async (t) => {
  const handler: Handler = (job, signal) =>
    job.step("upload", async () => {
      void worker.close();
      for (let part = 0; part < 5; part++) await job.saveCheckpoint({ part: await sleep(20, part, { signal }) });
    });
  const { worker, running, requests } = await work(t, [{}], handler, { graceS: 0 });
  await running;
  assert.ok(requests.some(({ body }) => body?.state?.steps));
});

test("a step that ends after the abort is saved if its handler ignores the signal", async (t) => {
  const handler: Handler = (job) => {
    skipTimer(t, 5_000);
    void worker.close();
    return job.step("charge", () => sleep(200));
  };
  const { worker, running, requests } = await work(t, [{}], handler, { graceS: 0 });
  await running;
  assert.ok(requests.some(({ body }) => body?.state?.steps));
});

/** Makes the next timer of this length fire at once. */
function skipTimer(t: TestContext, lengthMs: number): void {
  const set = setTimeout;
  const { mock } = t.mock.method(globalThis, "setTimeout", (run: (...values: unknown[]) => void, ms: number, ...values: unknown[]) => {
    if (ms !== lengthMs) return set(run, ms, ...values);
    mock.restore();
    return set(run, 0, ...values);
  });
}

for (const kind of ["checkpoints", "steps"]) {
  for (const slowItem of [1, 2, 3]) {
    test(`a loop with ${kind} that catches the abort of item ${slowItem} of 3 resumes at that item`, async (t) => {
      const handler: Handler = async (job, signal) => {
        for (let item = 1; item <= 3; item++) {
          const send = () => sleep(item === slowItem ? 60_000 : 1, null, { signal }).catch(String);
          if (item === slowItem) {
            if (kind === "steps" || item > 1) skipTimer(t, 5_000);
            void worker.close();
          }
          if (kind === "steps") await job.step(`${item}`, send);
          else await send().then(() => job.saveCheckpoint(item));
        }
      };
      const { worker, running, requests } = await work(t, [{}], handler, { graceS: 0 });
      await running;
      const state = requests.filter(({ path }) => path.endsWith(":checkpoint")).at(-1)?.body.state;
      assert.equal(state?.steps ? Object.keys(state.steps).length : (state ?? 0), slowItem - 1);
      assert.ok(requests.some(({ path }) => path.endsWith(":release")));
    });
  }
}

test("a release that keeps failing does not delay the exit for a whole lease", async (t) => {
  const intercept = ({ path }: Received) => (path.endsWith(":release") ? "drop" : undefined);
  const handler: Handler = (_, signal) => {
    skipTimer(t, 15_000);
    void worker.close();
    return sleep(60_000, null, { signal });
  };
  const { worker, running, problems } = await work(t, [{}], handler, { graceS: 0, intercept });
  await running;
  assert.match(String(problems), /has to exit/);
});

test("a step whose result could not be saved can call the same function for another", async (t) => {
  const logged = t.mock.method(console, "error", () => {});
  const results = [() => {}, "smaller"];
  const read = () => results.shift();
  const { outcomes } = await work(t, [{}], (job) => job.step("read", read).catch(() => job.step("read", read)));
  assert.equal((await outcomes())[0]?.result, "smaller");
  assert.match(String(logged.mock.calls[0]?.arguments[1]), /repeats step "read"/);
});

/** Returns the outcomes of a flow's task and of a parent, each of which reads the result of the job `stored`. */
async function readResult(t: TestContext, stored: object) {
  const body = { tasks: { a: { job_id: "a", status: "SUCCEEDED" } }, ...stored, jobs: [stored], next_cursor: null };
  const intercept = ({ method }: Received) => (method === "GET" ? { body } : undefined);
  const handler: Handler = async (job) => {
    if (job.children) for await (const { result, lastError } of job.iterateChildren()) return result ?? lastError;
    return job.upstream("a");
  };
  const { outcomes } = await work(t, [{ flow_run: "f" }, { job_id: "j", children: {} }], handler, { intercept });
  return outcomes();
}

test("a handler cannot read a result that is encoded", async (t) => {
  for (const { error } of await readResult(t, { result: ["wheelsched.codec", "AAAA"] })) assert.match(error?.message ?? "", /is encoded/);
});

test("a result that was not stored throws for a flow's task and for a parent", async (t) => {
  const refusal = { type: "ResultRefused", message: "too large" };
  const outcomes = await readResult(t, { status: "SUCCEEDED", last_error: refusal });
  assert.deepEqual(
    outcomes.map(({ error }) => /was not stored: too large/.test(error?.message ?? "")),
    [true, true],
  );
});

test("a job that cannot be decoded says why it was snoozed", async (t) => {
  const { requests } = await work(t, [{ payload: ["wheelsched.codec", "AAAA"] }], () => {});
  const releases = () => requests.filter(({ path }) => path.endsWith(":release")).map(({ body }) => body);
  await until(() => releases().length === 1);
  assert.deepEqual(releases(), [{ delay_s: 30, reason: "undecodable" }]);
  assert.ok(requests.some(({ text }) => text.includes("lacks the codec or the key")));
});

test("a job without a handler says why it was snoozed, unless the node rejects that reason", async (t) => {
  const intercept = ({ body }: Received) => (body?.reason ? problem(400, "invalid-request") : undefined);
  const { requests } = await work(t, [{ labels: { task: "refnud" } }], byName({ refund: () => {} }), { intercept });
  const releases = () => requests.filter(({ path }) => path.endsWith(":release")).map(({ body }) => body);
  await until(() => releases().length === 2);
  assert.deepEqual(releases(), [{ delay_s: 1, reason: "unknown-task" }, { delay_s: 1 }]);
});

test("a job whose blob cannot be downloaded for now is snoozed, and one whose blob is gone fails", async (t) => {
  const replies = { down: problem(503, "unavailable"), silent: "hang", gone: problem(404, "not-found") } as const;
  const jobs = [{ payload_ref: "down" }, { payload_ref: "silent", timeout_s: 2 }, { payload_ref: "gone" }];
  const intercept = ({ path }: Received) => replies[path.replace("/v1/blobs/", "") as keyof typeof replies];
  const { requests } = await work(t, jobs, () => assert.fail("the handler ran"), { intercept });
  const releases = () => requests.filter(({ path }) => path.endsWith(":release")).map(({ body }) => body);
  await until(() => releases().length === 2);
  assert.deepEqual(releases(), Array(2).fill({ delay_s: 10, reason: "payload-unavailable" }));
  const completions: Completion[] = requests.flatMap(({ body }) => body?.completions ?? []);
  assert.deepEqual(
    completions.map(({ token, outcome }) => [token, outcome]),
    [["2", "retryable_failure"]],
  );
});

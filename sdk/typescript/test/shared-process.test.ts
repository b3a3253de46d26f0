/** The SDK in a process that it shares with a framework or a test runner. */

import assert from "node:assert/strict";
import { AsyncLocalStorage } from "node:async_hooks";
import { EventEmitter, once } from "node:events";
import { type TestContext, test } from "node:test";
import { runInNewContext } from "node:vm";
import * as sdk from "wheelsched";
import { clientOf, fakeNode, problem, until } from "./fake-node.js";

const OPTIONS = { handleSignals: false };
const TIMEOUT = { timeout: 20_000 }; // This is below the grace period, so a close that waits for its own handler fails.

/** Starts a fake node that has `count` jobs and accepts creates. It records each outcome. */
async function nodeWithJobs(t: TestContext, count: number, timeoutS = 3600) {
  const job = { queue: "q", labels: {}, timeout_s: timeoutS, attempt: 1 };
  const waiting = Array.from({ length: count }, (_, index) => ({ ...job, lease_token: `${index}`, payload: [index] }));
  const outcomes: Array<{ outcome: string; result?: unknown; error?: { type: string; message: string } }> = [];
  const { url, requests } = await fakeNode(t, ({ path, body }) => {
    if (path === "/v1/jobs") return { body: { job_id: "created" } };
    if (path === "/v1/jobs:batch") return { body: { results: body.jobs.map(() => ({ status: 201, job: { job_id: "created" } })) } };
    if (!body) return problem(404, "not-found");
    outcomes.push(...(body.completions ?? []));
    const results = (body.completions ?? body.heartbeats ?? []).map(() => ({ status: 200 }));
    if (path !== "/v1/claims") return { body: { results } };
    return waiting.length === 0 && body.wait_s > 0 ? "hang" : { body: { jobs: waiting.splice(0, body.max), results } };
  });
  const client = clientOf(t, url);
  t.after(() => void client.close()); // A test that fails must not leave its worker running.
  return { client, outcomes, requests };
}

function loadAnotherCopy(): typeof sdk {
  const loaded = { ...require.cache };
  for (const path of Object.keys(loaded)) delete require.cache[path];
  const other = require("wheelsched");
  Object.assign(require.cache, loaded);
  return other;
}

const CLOSES: Record<string, (client: sdk.Client, worker: sdk.Worker) => Promise<unknown>> = {
  "only the client": (client) => client.close(),
  "the client and then the worker": (client, worker) => client.close().then(() => worker.close()),
  "the worker and then the client": (client, worker) => worker.close().then(() => client.close()),
  "both at once": (client, worker) => Promise.all([client.close(), worker.close(), client.close()]),
};
for (const [order, close] of Object.entries(CLOSES)) {
  test(`closing ${order} lets a running job enqueue another and record its outcome`, TIMEOUT, async (t) => {
    const { client, outcomes } = await nodeWithJobs(t, 1);
    let [hasStarted, isClosing] = [false, false];
    const q = async () => {
      hasStarted = true;
      await until(() => isClosing);
      return (await client.jobs.create("next", 1)).jobId;
    };
    const worker = new sdk.Worker(client, { q }, { ...OPTIONS, leaseS: 5 });
    const running = worker.run();
    await until(() => hasStarted);
    isClosing = true;
    await close(client, worker);
    assert.deepEqual(outcomes, [{ token: "0", outcome: "succeeded", result: "created" }]);
    await running;
    await client.close();
    await assert.rejects(client.jobs.create("q", 1), /the client is closed/);
  });
}

test("a process that outlives a worker which only its client has closed is told", TIMEOUT, async (t) => {
  t.mock.timers.enable({ apis: ["setTimeout"] });
  const logged = t.mock.method(console, "error", () => {});
  for (const closesWorker of [true, false]) {
    const { client } = await nodeWithJobs(t, 0);
    const worker = new sdk.Worker(client, { q() {} }, OPTIONS);
    const running = worker.run();
    await Promise.all([client.close(), closesWorker ? worker.close() : running]);
    t.mock.timers.tick(5_000);
    const lines = logged.mock.calls.filter((call) => String(call.arguments[1]).startsWith("client.close() has stopped the worker"));
    assert.equal(lines.length, closesWorker ? 0 : 1);
  }
});

test("options may be instances with getters and their own JSON form", async (t) => {
  const { client, requests } = await nodeWithJobs(t, 0);
  class Target {
    readonly type = "http";
    readonly url = "https://example.org/hook";
    toJSON() {
      return "[redacted]";
    }
  }
  class Options {
    readonly target = new Target();
    get name() {
      return "welcome";
    }
  }
  await client.jobs.create("q", 1, new Options());
  const { labels, target } = requests.at(-1)?.body ?? {};
  assert.deepEqual([labels, target], [{ task: "welcome" }, { type: "http", url: "https://example.org/hook" }]);
  const settings = Object.defineProperty({}, "database", { enumerable: true, get: () => assert.fail("an unrelated setting was read") });
  await new sdk.Client(settings).close();
});

test("a handler can close its client or worker, but cannot await that", TIMEOUT, async (t) => {
  for (const name of ["client", "worker"] as const) {
    const { client, outcomes } = await nodeWithJobs(t, 1);
    let closing: Promise<number> | undefined;
    const close = () => (name === "client" ? client : worker).close();
    const deep = async (depth: number): Promise<void> => {
      await null;
      await (depth ? deep(depth - 1) : close());
    };
    const q = async () => {
      await client.jobs.create("before", 1);
      await new sdk.Worker(client, { other() {} }, OPTIONS).close();
      closing = close().then(() => outcomes.length);
      await assert.rejects(deep(20), new RegExp(`write void ${name}.close`));
      return (await client.jobs.create("after", 1)).jobId;
    };
    const worker: sdk.Worker = new sdk.Worker(client, { q }, OPTIONS);
    await worker.run();
    assert.deepEqual([await closing, outcomes[0]?.result], [1, "created"]);
  }
});

test("a job's asynchronous context reaches neither later jobs nor listeners", TIMEOUT, async (t) => {
  const { client, outcomes } = await nodeWithJobs(t, 5);
  const tenant = new AsyncLocalStorage<string>();
  const q = async () => {
    const seen = tenant.getStore();
    tenant.enterWith("acme");
    return seen;
  };
  const inListeners: unknown[] = [];
  const worker = new sdk.Worker(client, { q }, { ...OPTIONS, concurrency: 1 }).on("completed", () => inListeners.push(tenant.getStore()));
  void tenant.run("of run", () => worker.run());
  await until(() => inListeners.length === 5);
  await worker.close();
  assert.deepEqual([...outcomes.map(({ result }) => result), ...inListeners], Array(10).fill("of run"));
});

test("a signal is sent again after the last worker has stopped, unless the application handles it", TIMEOUT, async (t) => {
  const { client } = await nodeWithJobs(t, 1);
  t.mock.timers.enable({ apis: ["setTimeout"] });
  const kill = t.mock.method(process, "kill", () => true);
  const sent = () => {
    t.mock.timers.tick(5_000);
    return kill.mock.calls.map((call) => call.arguments);
  };
  const handler = new EventEmitter();
  const q = () => {
    handler.emit("started");
    return once(handler, "finish");
  };
  const busy = new sdk.Worker(client, { q }).run();
  await once(handler, "started");
  const idle = new sdk.Worker(client, { q() {} }).run();
  process.emit("SIGTERM", "SIGTERM");
  await idle;
  assert.deepEqual(sent(), []);
  handler.emit("finish");
  await busy;
  assert.deepEqual(sent(), [[process.pid, "SIGTERM"]]);
  assert.equal(process.listenerCount("SIGTERM"), 0);

  process.once("SIGTERM", () => {});
  const handled = new sdk.Worker(client, { q() {} }).run();
  process.emit("SIGTERM", "SIGTERM");
  await handled;
  assert.equal(sent().length, 1);
});

test("every error class recognises another copy's errors of that class and its subclasses, and no others", () => {
  const other = loadAnotherCopy();
  const kinds = (copy: object) => Object.values(copy).filter((value) => value.prototype instanceof Error);
  const [ours, theirs] = [kinds(sdk), kinds(other)];
  assert.ok(ours.length > 30);
  const matches = (from: typeof ours) => from.map((kind) => ours.map((each) => Object.create(kind.prototype) instanceof each));
  assert.deepEqual(matches(theirs), matches(ours));
  assert.ok(!(new other.NotFoundError("gone") instanceof sdk.UnavailableError));
});

test("a worker runs jobs with another copy's client, which closes it", TIMEOUT, async (t) => {
  const { client, outcomes } = await nodeWithJobs(t, 1);
  const other = loadAnotherCopy();
  const q = async () => {
    void client.close();
    return client.jobs.get("missing").catch((error) => error instanceof other.NotFoundError);
  };
  await new other.Worker(client, { q }, OPTIONS).run();
  assert.equal(outcomes[0]?.result, true);
});

test("jobs are created, retried, run and reported while the timers and clocks are fake", TIMEOUT, async (t) => {
  let tries = 0;
  const flaky = await fakeNode(t, () => (++tries < 3 ? problem(503, "unavailable") : { body: { job_id: "created" } }));
  const { client, outcomes } = await nodeWithJobs(t, 3);
  const never = () => ({ unref() {} });
  for (const name of ["setTimeout", "setImmediate", "queueMicrotask"] as const) t.mock.method(globalThis, name, never);
  t.mock.method(process, "hrtime", () => [0, 0]);
  assert.equal((await clientOf(t, flaky.url).jobs.create("q", 1)).jobId, "created");
  const worker = new sdk.Worker(client, { q() {} }, { ...OPTIONS, concurrency: 1 });
  const problems: unknown[] = [];
  void worker.on("error", (error) => problems.push(error)).run();
  await until(() => outcomes.length === 3);
  await worker.close();
  assert.deepEqual(problems, []);
});

test("a time from a library or from outside a test's sandbox is sent as text", async (t) => {
  const { client, requests } = await nodeWithJobs(t, 0);
  const text = "2030-01-02T03:04:05.000Z";
  class LibraryTime {
    readonly internals = { offset: Number.NaN, owner: this };
    constructor(readonly text: string | null) {}
    toJSON() {
      return this.text;
    }
  }
  for (const time of [runInNewContext(`new Date("${text}")`), new LibraryTime(text)]) {
    await client.jobs.create("q", 1, { runAt: time });
    assert.equal(requests.at(-1)?.body.run_at, text);
    await client.jobs.list({ from: time }).catch(() => {});
    assert.equal(requests.at(-1)?.path, `/v1/jobs?from=${encodeURIComponent(text)}`);
  }
  for (const runAt of [runInNewContext("new Date(NaN)"), new LibraryTime(null)]) {
    await assert.rejects(client.jobs.create("q", 1, { runAt }), /RangeError: runAt is an invalid Date/);
  }
});

test("a timeout that is too long for Node's timers does not end the attempt", TIMEOUT, async (t) => {
  const { client, outcomes } = await nodeWithJobs(t, 1, 3_153_600_000);
  const q: sdk.Handler = async (_job, signal) => {
    await new Promise((resolve) => setTimeout(resolve, 20));
    void worker.close();
    return signal.aborted;
  };
  const worker = new sdk.Worker(client, { q }, OPTIONS);
  await worker.run();
  assert.deepEqual([outcomes[0]?.outcome, outcomes[0]?.result], ["succeeded", false]);
});

test("an error from outside a test's sandbox keeps its type and message", TIMEOUT, async (t) => {
  const { client, outcomes } = await nodeWithJobs(t, 1);
  const worker = new sdk.Worker(client, { q: () => Promise.reject(runInNewContext('new RangeError("too far")')) }, OPTIONS);
  await worker.on("failed", () => void worker.close()).run();
  assert.deepEqual([outcomes[0]?.error?.type, outcomes[0]?.error?.message], ["RangeError", "too far"]);
});

test("the payload of a long poll is parsed in the handler's own realm", TIMEOUT, async (t) => {
  const { client, outcomes } = await nodeWithJobs(t, 1);
  const parse = t.mock.method(JSON, "parse");
  const q: sdk.Handler = (job) => {
    void worker.close();
    return parse.mock.calls.some(({ result }) => result?.jobs?.[0]?.payload === job.payload);
  };
  const worker = new sdk.Worker(client, { q }, OPTIONS);
  await worker.run();
  assert.equal(outcomes[0]?.result, true);
});

/** The SDK against the node at `WHEELSCHED_URL`, which `tests/e2e/test_typescript.py` starts. */

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { once } from "node:events";
import { type TestContext, test } from "node:test";
import { inspect } from "node:util";
import * as sdk from "wheelsched";
import { fakeNode } from "./fake-node.js";

assert.ok(process.env.WHEELSCHED_URL, "these tests need a node of their own; run them with pytest");
const client = new sdk.Client();
const LARGE = { text: "é".repeat(100_000), id: 2n ** 63n - 1n };

function start(t: TestContext, handlers: sdk.Handlers, options: sdk.WorkerOptions = {}): sdk.Worker {
  const worker = new sdk.Worker(client, handlers, { handleSignals: false, ...options }).on("failed", () => {});
  const running = worker.run();
  t.after(() => Promise.all([worker.close(), running]));
  return worker;
}

test("a job is created, changed, listed and cancelled", async () => {
  const job = await client.jobs.create("plain", { a_b: 1 }, { delayS: 600, labels: { myLabel: "a&b" }, retry: { maxAttempts: 2 } });
  assert.deepEqual([job.status, job.payload, job.retry.maxAttempts], ["SCHEDULED", { a_b: 1 }, 2]);
  assert.equal((await client.jobs.update(job, { priority: "bulk" }, { ifVersion: job.version })).priority, "bulk");
  await assert.rejects(client.jobs.update(job, { priority: "critical" }, { ifVersion: job.version }), sdk.VersionMismatchError);
  const { jobs } = await client.jobs.list({ queue: "plain", labels: job.labels, status: ["SCHEDULED", "DEAD"], from: new Date(0) });
  assert.deepEqual(jobs, [await client.jobs.get(job)]);
  assert.equal((await client.jobs.waiting(job)).reasons[0]?.code, "not-due");
  await assert.rejects(client.jobs.wait(job, { timeoutS: 0.05 }), sdk.WaitTimeoutError);
  await client.jobs.cancel(job);
  await assert.rejects(client.jobs.wait(job), (error: sdk.JobFailedError) => error.job.status === "CANCELLED");
  await client.jobs.discard(job, { finished: true });
  await assert.rejects(client.jobs.get(job), sdk.NotFoundError);
});

test("a due job is changed, or cancelled on a condition, only until it starts", async () => {
  const create = () => client.jobs.create("due", null, { retentionS: 0 });
  const [waiting, started] = [await create(), await create()];
  const changed = await client.jobs.update(started, { priority: "critical", deadRetentionS: 60 });
  assert.deepEqual([changed.status, changed.retentionS, changed.deadRetentionS], ["QUEUED", 0, 60]);
  await assert.rejects(client.jobs.cancel(waiting, { ifNotStartd: true } as object), sdk.InvalidRequestError);
  assert.equal((await client.jobs.cancel(waiting, { ifNotStarted: true })).status, "CANCELLED");
  await client.request("POST", "/v1/queues/due:claim", { body: { waitS: 20, leaseS: 3600 } });
  await assert.rejects(client.jobs.cancel(started, { ifNotStarted: true }), sdk.JobStartedError);
  await assert.rejects(client.jobs.update(started, { priority: "bulk" }), sdk.JobNotScheduledError);
  assert.equal((await client.jobs.get(started)).status, "RUNNING");
});

test("jobs are found by their payload, and no filter is dropped", async () => {
  const job = await client.jobs.create("searched", { to: "Zoë & 4711" });
  await client.jobs.create("searched", { to: "Zoë & 47110" });
  const { jobs, search } = await client.jobs.list({ queue: "searched", payload: "ZOË & 4711", upcomingRuns: false });
  assert.deepEqual([jobs.length, jobs[0]?.jobId], [1, job.jobId]);
  assert.match(search?.detail ?? "", /Blobs and encoded payloads were not searched/);
  for (const filter of [{ error: "timeout" }, { errorGroup: "5f1c09ab77d2e310" }])
    assert.deepEqual((await client.jobs.list({ queue: "searched", ...filter })).jobs, []);
  await assert.rejects(client.jobs.list({ payload: "" }), sdk.InvalidRequestError);
});

test("an idempotency key means the same alone and in a batch", async () => {
  for (const idempotencyKey of ["plain", '"quoted"', 'a"b\\c']) {
    const create = (payload: unknown) => client.jobs.create("keyed", payload, { idempotencyKey });
    const { jobId } = await create(LARGE);
    assert.equal((await create(LARGE)).jobId, jobId);
    await assert.rejects(create(2), sdk.IdempotencyKeyReusedError);
    const small = { queue: "keyed-small", payload: 1, idempotencyKey: idempotencyKey.replace(/\w/, "z") };
    const ids = [...(await client.jobs.createMany([small])), ...(await client.jobs.createMany([small, small]))].map((job) => job.jobId);
    assert.equal(new Set(ids).size, 1);
  }
});

test("concurrent creates use the node's place, and an invalid one fails alone", async () => {
  await client.jobs.create("placed", "this response names the place");
  const numbers = Array.from({ length: 50 }, (_, index) => index);
  const jobs = await client.jobs.createMany(numbers.map((payload) => ({ queue: "placed", payload })));
  // The id of a job with a placed key begins with the time in that place.
  assert.equal(new Set(jobs.map((job) => job.jobId.slice(0, 16))).size, 1);
  const nested = JSON.parse(`${"[".repeat(200)}${"]".repeat(200)}`);
  const creates = [client.jobs.create("placed", 1), client.jobs.create("no spaces", 1), client.jobs.create("placed", nested)];
  assert.deepEqual(
    (await Promise.allSettled(creates)).map((each) => (each.status === "fulfilled" ? each.value.payload : each.reason.code)),
    [1, "invalid-request", "invalid-request"],
  );
});

test("a job key keeps, replaces, finds and cancels", async () => {
  const create = (payload: number, onConflict: "keep" | "replace") =>
    client.jobs.create("keys", payload, { delayS: 600, jobKey: "invoice 7/é", onConflict });
  const first = await create(1, "keep");
  assert.equal((await create(2, "keep")).conflict, "kept");
  assert.deepEqual((await create(3, "replace")).replaced, [first.jobId]);
  assert.equal((await client.jobs.findByKey("keys", "invoice 7/é")).map((job) => job.payload).join(), "3");
  assert.equal(await client.jobs.cancelByKey("keys", "invoice 7/é"), 1);
});

test("a bulk action takes only what its dry run covered, and ids in any number", async () => {
  const add = (count: number) => client.jobs.createMany(Array(count).fill({ queue: "bulk", payload: null, delayS: 600 }));
  await add(3);
  const { matched, preview, startCursor } = await client.jobs.changeMany("cancel", { queue: "bulk" }, { dryRun: true, preview: true });
  assert.deepEqual([matched, preview?.statuses], [3, { SCHEDULED: 3 }]);
  const later = (await add(1001)).map((job) => job.jobId);
  assert.equal((await client.jobs.changeMany("cancel", { queue: "bulk" }, { startCursor })).changed, 3);
  const totals = await client.jobs.changeMany("cancel", [...later, "unknown"]);
  assert.deepEqual(totals, { matched: 1001, isExact: true, changed: 1001, stopping: 0, linked: 0, refused: { "not-found": 1 } });
});

test("no method changes a job if one of its conditions is missing, empty or misspelt", async (t) => {
  type Method = (...values: unknown[]) => Promise<unknown>;
  const spec = await client.request<{ components: { schemas: Record<string, { properties: object }> } }>("GET", "/openapi.json");
  const names = Object.keys(spec.components.schemas.BulkFilter?.properties ?? {});
  assert.ok(names.length > 10);
  const jobs = await client.jobs.createMany(["wide", "wider"].map((queue) => ({ queue, payload: null, jobKey: "ada", delayS: 600 })));

  // A method changes jobs by a filter if one of these calls makes it send a bulk request.
  const node = await fakeNode(t, () => ({ status: 404, body: {} }));
  const probe = new sdk.Client({ urls: node.url, retries: 0 });
  const calls: unknown[][] = [["wide", "ada"], ["cancel", { queue: "wide" }], ["run", { queue: "wide" }], [{ queue: "wide" }], ["wide"]];
  const found: Array<[string, Method, unknown[]]> = [];
  for (const [resource, value] of Object.entries(probe)) {
    if (resource === "blobs") continue; // the fake node reads only JSON
    for (const name of Object.getOwnPropertyNames(Object.getPrototypeOf(value))) {
      for (const values of name === "constructor" ? [] : calls) {
        node.requests.length = 0;
        await (async () => value[name](...values))().catch(() => {});
        const real = client[resource as "jobs"] as unknown as Record<string, Method>;
        const isBulk = node.requests.some(({ path }) => /(^\/v1\/jobs|dead-letters):(cancel|run|redrive|discard)$/.test(path));
        if (isBulk) found.push([name, (real[name] as Method).bind(real), values]);
      }
    }
  }
  await probe.close();
  assert.ok(["cancelByKey", "changeMany"].every((name) => found.some(([each]) => each === name)));

  const empty = [undefined, null, "", {}];
  const filters = names.flatMap((name) => [...[...empty, []].map((value) => ({ [name]: value })), { [`${name}x`]: "ada" }]);
  for (const [name, method, values] of found) {
    for (const [index, value] of values.entries()) {
      const narrowed = typeof value === "object" ? [...filters, { labels: { a: undefined } }].map((bad) => ({ ...value, ...bad })) : [];
      for (const bad of [...empty, ...narrowed]) {
        await assert.rejects(method(...values.map((each, at) => (at === index ? bad : each))), `${name} took ${inspect(bad)}`);
      }
    }
  }
  for (const job of jobs) assert.equal((await client.jobs.get(job)).version, 1);
});

test("a schedule is stored, changed, run and deleted", async (t) => {
  const definition = { cron: "30 7 * * *", timeZone: "Europe/Berlin", jobTemplate: { queue: "digest", payload: LARGE } };
  const stored = await client.schedules.put("digest", definition);
  assert.ok(stored.jobTemplate.payloadRef);
  assert.deepEqual((await client.schedules.preview({ cron: "0 0 1 1 *", after: new Date("2030-06-01"), count: 1 })).nextRuns, [
    "2031-01-01T00:00:00Z",
  ]);
  assert.equal((await client.schedules.update("digest", { jitterS: 5 })).jitterS, 5);
  assert.equal((await client.schedules.pause("digest", { note: "why" })).pause?.note, "why");
  assert.equal((await client.schedules.resume("digest")).paused, false);
  await client.schedules.pause("digest");
  start(t, { digest: (job) => [job.schedule, job.payload.id] });
  const run = await client.jobs.wait(await client.schedules.run("digest"));
  assert.deepEqual(run.result, ["digest", LARGE.id]);
  assert.ok((await client.schedules.runs("digest")).jobs.some((job) => job.jobId === run.jobId));
  assert.equal(
    (await client.schedules.backfill("digest", { from: "2020-01-01T00:00:00Z", to: new Date("2020-01-03"), dryRun: true })).created,
    2,
  );
  assert.equal((await client.schedules.list({ prefix: "dig" })).schedules.length, 1);
  await client.schedules.delete("digest");
  await assert.rejects(client.schedules.get("digest"), sdk.NotFoundError);
});

test("update changes only the given parts of a schedule", async () => {
  const jobTemplate = { queue: "kept", name: "refund", payload: { order_id: 7 }, retry: { maxAttempts: 2 }, labels: { team: "a" } };
  const stored = await client.schedules.put("kept", { cron: "@daily", missedRuns: { startingDeadlineS: 600 }, jobTemplate });
  await Promise.all([
    client.schedules.update("kept", { jobTemplate: { priority: "bulk", retry: { maxBackoffS: 99 } } }),
    client.schedules.update("kept", { jobTemplate: { labels: { shop: "b" } }, missedRuns: { policy: "skip" } }),
  ]);
  const changed = await client.schedules.get("kept");
  const retry = { ...stored.jobTemplate.retry, maxBackoffS: 99 };
  assert.deepEqual(changed.jobTemplate, { ...stored.jobTemplate, priority: "bulk", retry, labels: { task: "refund", shop: "b" } });
  assert.deepEqual(changed.missedRuns, { policy: "skip", startingDeadlineS: 600 });
  await client.schedules.delete("kept");
});

test("update switches a schedule between listed and growing retry delays", async () => {
  await client.schedules.put("retried", { cron: "@yearly", jobTemplate: { queue: "retried", retry: { maxAttempts: 2 } } });
  for (const [retry, expected] of [
    [{ jitter: false }, { maxAttempts: 2, initialBackoffS: 10, jitter: false }],
    [{ delaysS: [5, 60, 900] }, { maxAttempts: 4, delaysS: [5, 60, 900] }],
    [{ maxAttempts: 9 }, { maxAttempts: 9, delaysS: [5, 60, 900] }],
    [{ factor: 3 }, { maxAttempts: 9, initialBackoffS: 10, maxBackoffS: 600, factor: 3 }],
  ] as const) {
    assert.deepEqual((await client.schedules.update("retried", { jobTemplate: { retry } })).jobTemplate.retry, expected);
  }
  await client.schedules.delete("retried");
});

test("a queue is configured, paused and resumed, and any other endpoint can be called", async () => {
  assert.equal((await client.queues.put("limited", { ratePerS: 5 })).settings.ratePerS, 5);
  assert.equal((await client.queues.pause("limited")).paused, true);
  assert.equal((await client.queues.resume("limited")).paused, false);
  assert.equal((await client.queues.list({ prefix: "limited" })).queues[0]?.name, "limited");
  const body: sdk.api.BulkRequest = { filter: { queue: "limited" }, dryRun: true };
  assert.equal((await client.request<sdk.api.BulkResult>("POST", "/v1/jobs:cancel", { body })).isExact, true);
});

test("set changes only the given settings of a queue", async () => {
  const callbackRewrites = [{ from: "https://127.0.0.2", to: "https://127.0.0.3", secretHeaders: { "X_api-Key": "api" } }];
  const first = { private: true, orderedKeys: true, ratePerS: 5, maxConcurrency: 3, retry: { maxAttempts: 2 }, callbackRewrites };
  const { settings } = await client.queues.set("tuned", first);
  assert.deepEqual(settings, (await client.queues.put("tuned", first)).settings);
  const changed = await client.queues.set("tuned", { ratePerKeyPerS: 1, private: undefined });
  assert.deepEqual(changed.settings, { ...settings, ratePerKeyPerS: 1 });
  const reset = await client.queues.set("tuned", { ratePerKeyPerS: null, private: null });
  assert.deepEqual(reset.settings, { ...settings, private: false });
});

test("a flow passes results on, and a failed task can be rerun", async (t) => {
  let isBroken = true;
  start(t, {
    extractRows: (job) => job.payload.text.length,
    load: async (job) => {
      if (isBroken) throw new sdk.FatalError("not yet");
      return `loaded ${await job.upstream("extractRows")}`;
    },
  });
  const flow = await client.jobs.create("etl", null, { tasks: { extractRows: { payload: LARGE }, load: { after: ["extractRows"] } } });
  assert.equal(flow.tasks?.load?.status, "BLOCKED");
  await assert.rejects(client.jobs.wait(flow), sdk.JobFailedError);
  isBroken = false;
  await client.jobs.clear(flow);
  await client.jobs.wait(flow);
  assert.equal(await client.jobs.taskResult(flow, "load"), "loaded 100000");
});

test("a parent waits for children whose creation was not awaited", async () => {
  const parent = await client.jobs.fanOut("parents", null, (block) => {
    for (const number of [1, 2]) void block.add("children", number);
  });
  assert.deepEqual([parent.status, parent.closeBy, parent.children?.unfinished], ["SCHEDULED", undefined, 2]);
  assert.equal((await client.jobs.list({ parent: parent.jobId })).jobs.length, 2);
});

test("an error or a rejected child cancels the parent and its children", async () => {
  const failures = [() => Promise.reject(new Error("no files")), (block: sdk.FanOut) => void block.add("children", 2, { jobKey: "k" })];
  for (const fail of failures) {
    let parent = "";
    const fanningOut = client.jobs.fanOut("parents", null, async (block) => {
      parent = block.jobId;
      await block.add("children", 1);
      await fail(block);
    });
    await assert.rejects(fanningOut, /no files|only its parent's job_key/);
    const { status, children } = await client.jobs.get(parent);
    assert.deepEqual([status, children?.total, children?.cancelled], ["CANCELLED", 1, 1]);
  }
});

test("a parent with a cancelled child is redriven with when ended", async () => {
  const parent = await client.jobs.create("stuck", null, { waitForChildren: true });
  await client.jobs.cancel(await client.jobs.create("children", 1, { parent: parent.jobId }));
  await client.jobs.close(parent);
  await assert.rejects(client.jobs.wait(parent), sdk.JobFailedError);
  await assert.rejects(client.jobs.redrive(parent), sdk.ParentUnfinishedError);
  assert.notEqual((await client.jobs.redrive(parent, { when: "ended" })).status, "DEAD");
});

test("a retry continues a fan-out whose parent has a key", async (t) => {
  const ran: unknown[] = [];
  let parentId = "";
  start(t, {
    monthly: (job) => {
      const addChildren = async (parent: sdk.FanOut) => {
        parentId = parent.jobId;
        for (const customer of [0, 1, 2, 3]) {
          if (customer === 2 && job.attempt === 1) throw new sdk.RetryError("no connection", { afterS: 0 });
          await parent.add("invoices", customer, { idempotencyKey: `${customer}` });
        }
      };
      return client.jobs.fanOut("summaries", null, addChildren, { idempotencyKey: job.idempotencyKey });
    },
    invoices: (job) => ran.push(job.payload),
    summaries: () => [...ran].sort(),
  });
  await client.jobs.wait(await client.jobs.create("monthly", null, { retry: { maxAttempts: 2 } }));
  assert.deepEqual((await client.jobs.wait(parentId)).result, [0, 1, 2, 3]);
});

test("work whose step or checkpoint cannot be saved runs once", async (t) => {
  const charges: unknown[] = [];
  const charge = (kind: string) =>
    charges.push(kind) && (kind === "not JSON" ? () => {} : "x".repeat(kind === "acknowledged" ? 70_000 : 2 ** 26));
  start(t, {
    async unsaved(job) {
      if (job.payload.startsWith("snooze")) {
        const step = job.step("charge", () => (charges.includes(job.payload) ? "charged again" : charge(job.payload)));
        return step.catch(() => Promise.reject(new sdk.Snooze(0, { count: job.payload === "snooze" })));
      }
      if (job.payload !== "acknowledged") return job.step("charge", () => charge(job.payload));
      await job.acknowledge();
      return job.saveCheckpoint(charge(job.payload));
    },
  });
  const kinds = ["not JSON", "too large", "acknowledged", "snooze", "snooze for free"];
  for (const kind of kinds) {
    const job = await client.jobs.create("unsaved", kind, { retry: { initialBackoffS: 0, maxBackoffS: 0 } });
    await assert.rejects(client.jobs.wait(job), /DEAD: CheckpointNotSaved/);
  }
  assert.deepEqual(charges, kinds);
});

test("a blob that is not JSON reaches the handler as bytes", async (t) => {
  start(t, {
    bytes: (job) => {
      assert.throws(() => job.payload, /job\.blob/);
      return job.blob?.toString("hex");
    },
  });
  const job = await client.jobs.create("bytes", undefined, { payloadRef: await client.blobs.put(Uint8Array.of(0, 255)) });
  assert.equal((await client.jobs.wait(job)).result, "00ff");
  assert.equal((await client.jobs.get(job)).payload, undefined);
  assert.deepEqual((await client.jobs.get(await client.jobs.create("unclaimed", LARGE))).payload, LARGE);
});

test("a snooze that does not count can be repeated beyond the last attempt", async (t) => {
  let calls = 0;
  start(t, { poll: (job) => (++calls > 3 ? job.attempt : Promise.reject(new sdk.Snooze(0.01, { count: false }))) });
  const job = await client.jobs.create("poll", null, { retry: { maxAttempts: 1 } });
  assert.deepEqual([(await client.jobs.wait(job)).result, calls], [1, 4]);
});

test("progress is shown, and a cancellation reaches the signal", async (t) => {
  let reason: unknown;
  start(t, {
    long: async (job, signal) => {
      const reporting = setInterval(() => job.updateProgress({ rows_done: 1 }), 50);
      await once(signal, "abort");
      clearInterval(reporting);
      reason = signal.reason.reason;
      signal.throwIfAborted();
    },
  });
  const job = await client.jobs.create("long", null);
  let progress: unknown;
  while (!progress) progress = (await client.request<sdk.Job>("GET", `/v1/jobs/${job.jobId}`, { query: { waitS: 0.05 } })).progress;
  assert.deepEqual(progress, { rows_done: 1 });
  await client.jobs.cancel(job);
  await assert.rejects(client.jobs.wait(job), /CANCELLED/);
  assert.equal(reason, "cancelled");
});

test("heartbeats continue while a handler blocks the event loop", async (t) => {
  // Another process reads the job until a heartbeat has delivered the progress, while this thread waits for that process.
  const watch = `(async () => { while (!(await (await fetch(process.argv[1] + "?wait_s=0.05")).json()).progress); })()`;
  start(t, {
    blocking: (job) => {
      job.updateProgress("blocking");
      execFileSync(process.execPath, ["-e", watch, `${process.env.WHEELSCHED_URL}/v1/jobs/${job.jobId}`], { timeout: 60_000 });
    },
  });
  await client.jobs.wait(await client.jobs.create("blocking", null, { retry: { maxAttempts: 1 } }));
});

test("a named job appears in the list of tasks, and its worker reports its slots", async (t) => {
  start(t, { viewed: sdk.byName({ greet: () => "hello" }) }, { name: "viewer", concurrency: 6 });
  await client.jobs.wait(await client.jobs.create("viewed", null, { name: "greet" }));
  const { tasks } = await client.tasks.list({ queue: "viewed" });
  assert.deepEqual(
    tasks.map(({ task, succeeded, duration }) => [task, succeeded, typeof duration?.p95S]),
    [["greet", 1, "number"]],
  );
  const { workers } = await client.request<sdk.api.WorkerPage>("GET", "/v1/workers");
  assert.equal(workers.find(({ worker }) => worker === "viewer")?.slots, 6);
});

test("a job replaces or gives way to only the jobs that have its name", async () => {
  const create = (name: string, onConflict: "replace" | "keep") =>
    client.jobs.create("shared-keys", null, { name, jobKey: "user-7", onConflict, delayS: 600 });
  const mail = await create("mail", "replace");
  assert.equal((await create("sms", "keep")).conflict, undefined);
  assert.deepEqual((await create("mail", "replace")).replaced, [mail.jobId]);
});

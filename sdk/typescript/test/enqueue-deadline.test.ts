/** One deadline limits an enqueue, whatever the node does. */

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test } from "node:test";
import { Client, OutcomeUnknownError, QuotaExceededError, UnavailableError } from "wheelsched";
import { clientOf, fakeNode, problem, type Reply } from "./fake-node.js";

const DOWN = problem(503, "unavailable");

test("an outage that outlasts the retries of other requests is waited for, with one key and one warning", async (t) => {
  const { mock } = t.mock.method(process, "emitWarning", () => {});
  const faults: Reply[] = Array(10).fill([DOWN, "drop"]).flat();
  const node = await fakeNode(t, () => faults.shift() ?? { status: 201, body: { job_id: "job_1" } });
  assert.equal((await clientOf(t, node.url).jobs.create("q", 1)).jobId, "job_1");
  assert.equal(new Set(node.requests.map(({ headers }) => headers["idempotency-key"])).size, 1);
  assert.deepEqual(
    mock.calls.map((call) => String(call.arguments[0]).split(":")[0]),
    ["enqueueing waits up to 30 s for a node"],
  );
});

test("a worker's own node gets half of the deadline to start before the warning", async (t) => {
  const [beganAtMs, warnedAtMs] = [performance.now(), [] as number[]];
  t.mock.method(process, "emitWarning", () => warnedAtMs.push(performance.now() - beganAtMs));
  const dataDir = join(tmpdir(), randomUUID());
  const { jobs } = new Client({ dataDir, enqueueTimeoutS: 1, backoff: { initialS: 0.01, capS: 0.01 } });
  await assert.rejects(jobs.create("q", 1), /does not exist/);
  assert.deepEqual(
    warnedAtMs.filter((atMs) => atMs < 500),
    [],
  );
});

test("the items of a batch are retried through an outage, but only four times under a quota", async (t) => {
  t.mock.method(process, "emitWarning", () => {});
  const node = await fakeNode(t, ({ body }) => {
    const resultOf = ({ queue }: { queue: string }) => {
      if (queue === "full") return { status: 507, problem: problem(507, "quota-exceeded").body };
      return node.requests.length < 20 ? { status: 503, problem: DOWN.body } : { status: 201, job: { job_id: "job_1" } };
    };
    return { body: { results: body.jobs.map(resultOf) } };
  });
  const { jobs } = clientOf(t, node.url);
  await Promise.all([jobs.create("slow", 1), assert.rejects(jobs.create("full", 1), QuotaExceededError)]);
  assert.equal(node.requests.filter(({ text }) => text.includes("full")).length, 5);
});

test("a node that hangs or stays down is given up at the deadline", async (t) => {
  t.mock.method(process, "emitWarning", () => {});
  for (const reply of ["hang", DOWN] as const) {
    const { jobs } = new Client({ urls: (await fakeNode(t, () => reply)).url, timeoutS: 3600, enqueueTimeoutS: 0.2 });
    const isOutage = (error: unknown) => error instanceof OutcomeUnknownError || error instanceof UnavailableError;
    await assert.rejects(jobs.create("q", 1), isOutage);
    await Promise.all([1, 2].map((payload) => assert.rejects(jobs.create("q", payload), isOutage)));
  }
});

test("an invalid timeout is rejected", () => {
  for (const enqueueTimeoutS of [0, 601, Number.NaN]) assert.throws(() => new Client({ enqueueTimeoutS }), /enqueueTimeoutS must be/);
});

/** One deadline limits an enqueue, whatever the node does. */

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { once } from "node:events";
import { createServer } from "node:http";
import type { AddressInfo } from "node:net";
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

const PAGES: Record<string, Reply> = {
  "a proxy's 404": { status: 404, body: "default backend" },
  "a proxy's 500": { status: 500, body: { code: ["upstream"], errors: 1 } },
  "a proxy's 522": { status: 522, body: "<html>" },
  "a proxy's page with 200": { headers: { "content-length": "2" }, body: "{}" },
  "a success that is cut off": { body: '{"results":[{"job":{"job_id":"job_1"}' },
};

for (const [name, page] of Object.entries(PAGES)) {
  test(`an enqueue is retried with its key after ${name}`, async (t) => {
    t.mock.method(process, "emitWarning", () => {});
    const job = { job_id: "job_1" };
    const node = await fakeNode(t, ({ body }) => {
      if (node.requests.length % 8) return page;
      return { body: body.jobs ? { results: body.jobs.map(() => ({ status: 201, job })) } : job };
    });
    const { jobs } = clientOf(t, node.url);
    assert.equal((await jobs.create("q", 1)).jobId, "job_1");
    assert.equal(new Set(node.requests.map(({ headers }) => headers["idempotency-key"])).size, 1);
    await Promise.all([jobs.create("q", 1), jobs.create("q", 2)]);
    assert.equal(node.requests.length, 16);
  });
}

test("a node's own error and a redirect end an enqueue at once, and name their cause", async (t) => {
  const replies: Reply[] = [
    problem(500, "internal"),
    problem(404, "from-a-later-release", { type: "urn:wheelsched:problem:from-a-later-release" }),
    { status: 308, headers: { location: "https://ada:hush@localhost/v1/jobs?token=hush" }, body: "" },
  ];
  const { jobs } = clientOf(t, (await fakeNode(t, () => replies.shift() ?? "drop")).url);
  for (const cause of [/a internal$/, /a from-a-later-release$/, /308: a redirect to https:..localhost.v1.jobs; /]) {
    await assert.rejects(jobs.create("q", 1), cause);
  }
});

test("an endless body is given up", async (t) => {
  const piece = Buffer.alloc(4 * 1024 * 1024);
  const server = createServer((_incoming, outgoing) => outgoing.on("drain", () => outgoing.write(piece)).write(piece));
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close().closeAllConnections());
  const { jobs } = clientOf(t, `http://127.0.0.1:${(server.address() as AddressInfo).port}`, { retries: 0 });
  await assert.rejects(jobs.create("q", 1), /the response has more than 268435456 bytes/);
});

import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import type * as sdk from "wheelsched";
import { clientOf, fakeNode, problem, type Received, type Reply, until } from "./fake-node.js";

const numbered = (count: number, jobKey: (index: number) => string | undefined): sdk.NewJob[] =>
  Array.from({ length: count }, (_, index) => ({ queue: "q", payload: index, jobKey: jobKey(index) }));

/** Accepts an upload or a create, and appends the jobs' payloads to `stored`. */
function store(stored: unknown[], { path, body }: Received): Reply {
  if (path.startsWith("/v1/blobs")) return { body: { payload_ref: "blob" } };
  for (const job of body.jobs ?? [body]) stored.push(job.payload_ref ?? job.payload);
  return {
    body: body.jobs
      ? { results: body.jobs.map(() => ({ status: 201, job: { status: "QUEUED" } })) }
      : { job_id: "job_1", status: "QUEUED" },
  };
}

const statusesOf = (error: sdk.BatchFailedError) => error.results.map((result) => result.status);

test("the end of a long list waits for its keys' earlier jobs, and jobs without a key do not", async (t) => {
  const stored: number[] = [];
  const node = await fakeNode(t, async (request) => {
    if (request.body.jobs[0].payload === 0) await until(() => stored.includes(1100)).then(() => sleep(20));
    return store(stored, request);
  });
  await clientOf(t, node.url).jobs.createMany(numbered(1102, (index) => (index < 1100 ? `k${index % 100}` : undefined)));
  assert.deepEqual(stored, [1100, 1101, ...Array(1100).keys()]);
});

test("a blob, a flow and an invalid job keep their key's order", async (t) => {
  const stored: unknown[] = [];
  const node = await fakeNode(t, (request) => store(stored, request));
  const special = [{}, { payload: "x".repeat(70_000) }, { idempotencyKey: "" }, {}, { tasks: { a: {} } }, {}];
  const jobs = numbered(6, () => "k").map((job, index) => ({ ...job, ...special[index] }));
  await assert.rejects(clientOf(t, node.url).jobs.createMany(jobs));
  assert.deepEqual(stored, [0, "blob", 3, 4, 5]);
});

test("a failed upload holds back only the later jobs of its key", async (t) => {
  const node = await fakeNode(t, (request) => (request.path.startsWith("/v1/blobs") ? problem(504, "timeout") : store([], request)));
  const jobs = numbered(4, (index) => "aaab"[index]).map((job, index) => (index === 1 ? { ...job, payload: "x".repeat(70_000) } : job));
  assert.deepEqual(await clientOf(t, node.url, { retries: 0 }).jobs.createMany(jobs).catch(statusesOf), ["QUEUED", 504, 503, "QUEUED"]);
});

test("a short list is one request, in the order given", async (t) => {
  const stored: unknown[] = [];
  const node = await fakeNode(t, (request) => store(stored, request));
  await clientOf(t, node.url).jobs.createMany(numbered(6, (index) => "aaabb"[index]));
  assert.deepEqual([node.requests.length, stored], [1, [0, 1, 2, 3, 4, 5]]);
});

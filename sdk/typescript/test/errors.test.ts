/** What errors carry: fields that explain them, and no credentials. */

import assert from "node:assert/strict";
import { test } from "node:test";
import { inspect } from "node:util";
import { clientOf, fakeNode, problem, type Reply } from "./fake-node.js";

test("neither an error nor its client shows the token", async (t) => {
  const token = "made-up-token";
  for (const reply of ["drop", "hang", problem(401, "unauthenticated"), { status: 500, body: "" }] satisfies Reply[]) {
    const client = clientOf(t, (await fakeNode(t, () => reply)).url, { token, retries: 0, timeoutS: 0.1 });
    await assert.rejects(client.jobs.create("q", 1), (error) => !inspect([error, client], { depth: null }).includes(token));
  }
});

test("without the scope read, a reused key is a repeat only in a fan-out, for the same queue and name", async (t) => {
  const jobId = `job_${"a".repeat(32)}`;
  const { url } = await fakeNode(t, ({ method, body }) =>
    method === "GET"
      ? problem(403, "forbidden")
      : problem(422, "idempotency-key-reused", { job_id: jobId, same_queue: body.queue === "charges", same_task: !body.labels }),
  );
  const { jobs } = clientOf(t, url, { codec: { encode: (data) => data, decode: (data) => data } });
  await assert.rejects(jobs.create("refunds", 1, { idempotencyKey: "k", parent: jobId }), { sameQueue: false });
  await assert.rejects(jobs.create("charges", 1, { idempotencyKey: "k", name: "refund" }), { sameTask: false });
  await assert.rejects(jobs.create("charges", 1, { idempotencyKey: "k" }), { jobId, message: /could not be compared/ });
  assert.equal((await jobs.create("charges", 1, { idempotencyKey: "k", parent: jobId })).jobId, jobId);
});

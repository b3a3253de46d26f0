/** Results that need an upload, and errors that are longer than a node keeps. */

import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { problem, type Received, type Reply, until } from "./fake-node.js";
import { work } from "./fake-work.js";

const LARGE = "x".repeat(100_000);
const isUpload = ({ path }: Received) => path.endsWith(":succeed");

/** Returns an `intercept` that holds each upload until its function in `held` is called. */
function holdUploads() {
  const held: Array<() => void> = [];
  const intercept = (request: Received) =>
    isUpload(request) ? new Promise<Reply>((resolve) => held.push(() => resolve({ body: {} }))) : undefined;
  return { held, intercept };
}

test("results that wait for their upload hold back claims", async (t) => {
  const { held, intercept } = holdUploads();
  let started = 0;
  await work(t, Array(20).fill({}), () => ++started && LARGE, { concurrency: 1, intercept });
  await until(() => started >= 5);
  await sleep(500);
  const startedAtFirst = started;
  for (let count = 0; count < 20; count++) {
    await until(() => held[count]);
    held[count]?.();
  }
  assert.equal(startedAtFirst, 5);
});

test("a closing worker waits for as long as its results are being accepted", async (t) => {
  const { held, intercept } = holdUploads();
  const { worker, problems } = await work(t, Array(4).fill({}), () => LARGE, { intercept });
  let completed = 0;
  worker.on("completed", () => completed++);
  await until(() => held.length === 4);
  t.mock.timers.enable({ apis: ["setTimeout"] });
  const closing = worker.close();
  for (const [index, accept] of held.entries()) {
    await new Promise(setImmediate);
    t.mock.timers.tick(30_000);
    accept();
    await until(() => completed > index || problems.length > 0);
  }
  t.mock.timers.reset();
  await closing;
  assert.deepEqual([completed, problems], [4, []]);
});

test("a large result is sent again for as long as its lease holds", async (t) => {
  const now = performance.now.bind(performance);
  let [skippedMs, tries] = [0, 0];
  t.mock.method(performance, "now", () => now() + skippedMs);
  const intercept = (request: Received) => {
    if (!isUpload(request)) return undefined;
    skippedMs = 400_000;
    return ++tries < 3 ? problem(503, "unavailable") : { body: {} };
  };
  const { problems } = await work(t, [{}], () => LARGE, { intercept });
  await until(() => skippedMs);
  await until(() => tries === 3 || problems.length > 0);
  assert.deepEqual(problems, []);
});

test("a long message gives way to the frames, and each cut is marked", async (t) => {
  const query = () => new Error(`inner ${"SELECT 1,\n".repeat(1_000)}`);
  const handle = () => Promise.reject(new Error(`outer ${"x".repeat(5_000)}`, { cause: query() }));
  const error = (await (await work(t, [{}], handle)).outcomes())[0]?.error;
  assert.ok(Buffer.byteLength(JSON.stringify(error)) <= 4096);
  assert.match(error?.message ?? "", /^outer x+…$/);
  assert.match(error?.traceback ?? "", /^Error: outer x+…\n {4}at .*handle.*Caused by: Error: inner .*…\n {4}at query/s);
});

test("a message of binary data leaves room for the frames", async (t) => {
  const handle = () => Promise.reject(new Error("\x01".repeat(5_000)));
  const error = (await (await work(t, [{}], handle)).outcomes())[0]?.error;
  assert.ok(Buffer.byteLength(JSON.stringify(error)) <= 4096);
  assert.match(error?.traceback ?? "", /…\n {4}at .*handle/);
});

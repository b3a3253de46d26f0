/** Uses a codec against a real node, beside a Python worker for the queue `python`. `tests/e2e/test_typescript.py` runs it. */

import assert from "node:assert/strict";
import { createCipheriv, createDecipheriv, randomBytes } from "node:crypto";
import { subscribe } from "node:diagnostics_channel";
import { type ActiveJob, Client, type Codec, CodecError, IdempotencyKeyReusedError, type Job, RetryError, Worker } from "wheelsched";

const CARD = "4111 1111 1111 1234";
const LARGE = CARD + " ".repeat(60_000);
const key = Buffer.alloc(32);
const codec: Codec = {
  encode(data) {
    assert.notEqual(data.toString(), '"bad"');
    const nonce = randomBytes(12);
    const cipher = createCipheriv("aes-256-gcm", key, nonce);
    return Buffer.concat([nonce, cipher.update(data), cipher.final(), cipher.getAuthTag()]);
  },
  decode(data) {
    const cipher = createDecipheriv("aes-256-gcm", key, data.subarray(0, 12)).setAuthTag(data.subarray(-16));
    return Buffer.concat([cipher.update(data.subarray(12, -16)), cipher.final()]);
  },
};
const client = new Client({ codec });
const bare = new Client();
const { jobs, schedules } = client;

async function echo(job: ActiveJob<string>): Promise<string> {
  const saved = await job.step("charge", () => ({ card: job.payload.trim(), attempt: job.attempt }));
  if (saved.attempt === job.attempt) throw new RetryError("again", { afterS: 0 });
  return saved.card;
}

async function sendInEveryWay(): Promise<void> {
  for (const payload of [CARD, LARGE]) {
    const create = (value: string, more = {}) => jobs.create("echo", value, { idempotencyKey: String(payload.length), ...more });
    const { jobId } = await create(payload);
    assert.deepEqual([(await create(payload)).jobId, (await jobs.get(jobId)).payload], [jobId, payload]);
    await assert.rejects(create(`${payload}!`), IdempotencyKeyReusedError);
    await assert.rejects(create(payload, { delayS: 5 }), IdempotencyKeyReusedError);
    await jobs.createMany([{ queue: "python", payload }]);
    const put = () => schedules.put("flow", { jobTemplate: { queue: "flows", payload, tasks: { echo: {}, python: { payload } } } });
    assert.equal((await put()).version, (await put()).version);
    await jobs.wait(await schedules.run("flow"));
  }
  await schedules.update("flow", { jobTemplate: { queue: "echo", payload: CARD, tasks: null } });
  const run = () => schedules.run("flow", { payload: CARD, idempotencyKey: "run" });
  assert.equal((await run()).jobId, (await run()).jobId);
  const later = await jobs.create("echo", null, { delayS: 600, jobKey: "k" });
  const keep = () => jobs.create("echo", CARD, { jobKey: "k", onConflict: "keep", idempotencyKey: "kept" });
  assert.deepEqual([(await keep()).jobId, (await keep()).jobId], [later.jobId, later.jobId]);
  await jobs.run(await jobs.update(later, { payload: CARD }));
  await jobs.create("python", undefined, { payloadRef: await client.blobs.put(JSON.stringify(CARD)) });
  await jobs.fanOut("echo", CARD, (parent) => parent.add("python", CARD));
  for await (const job of jobs.iterate()) if (job.queue !== "flows") assert.equal((await jobs.wait(job)).result, CARD);
}

async function checkFailures(): Promise<void> {
  await assert.rejects(jobs.create("echo", "bad"), CodecError);
  assert.match(JSON.stringify((await jobs.wait(await jobs.create("bad", null))).lastError), /ResultRefused/);
  const target = { type: "http", url: "http://127.0.0.1:1/paid" } as const;
  assert.equal((await bare.jobs.get(await jobs.create("callbacks", "readable", { target, delayS: 600 }))).payload, "readable");
  await assert.rejects(jobs.create("flows", CARD, { tasks: { call: { target } }, delayS: 600 }), /is a callback/);

  const keyless = new Client({ codec: { ...codec, decode: () => assert.fail("no key") } });
  for (const [payload, other] of [
    [CARD, bare],
    [CARD, keyless],
    [LARGE, keyless],
  ] as const) {
    const job = await jobs.create("locked", payload, { retry: { maxAttempts: 1 } });
    const worker = new Worker(other, { locked: () => "ran" });
    assert.match(String(await new Promise((resolve) => void worker.on("error", resolve).run())), /cannot be decoded/);
    await worker.close();
    const found = await keyless.jobs.get(job);
    assert.equal(found.status, "RETRYING");
    assert.throws(() => found.payload, CodecError);
    await jobs.cancel(job);
  }
}

async function resumeFanOut(): Promise<void> {
  const { jobId: parent } = await jobs.create("parents", null, { waitForChildren: true });
  const children = Array.from({ length: 100 }, (_, row) => ({
    queue: "rows",
    payload: { row_id: row },
    parent,
    idempotencyKey: `r${row}`,
  }));
  const first = await jobs.createMany(children);
  let requestCount = 0;
  subscribe("http.client.request.start", () => requestCount++);
  const failure = await jobs.createMany(children.map((child, row) => (row ? child : { ...child, payload: 7 }))).catch((error) => error);
  const [changed, ...again]: Job[] = failure.results;
  assert.ok(changed instanceof IdempotencyKeyReusedError);
  assert.deepEqual([again.map((job) => job.jobId), requestCount], [first.slice(1).map((job) => job.jobId), 3]);
  await jobs.cancel(parent);
}

async function main(): Promise<void> {
  const worker = new Worker(client, { echo, bad: () => "bad" }).on("failed", () => {});
  void worker.on("error", (error) => console.log(error.message)).run();
  await sendInEveryWay();
  await checkFailures();
  await worker.close();
  await resumeFanOut();
}

void main();

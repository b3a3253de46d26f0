/** A value is sent with its content, or rejected at the call. */

/// <reference lib="esnext.temporal" />

import assert from "node:assert/strict";
import { test } from "node:test";
import { runInNewContext } from "node:vm";
import { clientOf, fakeNode } from "./fake-node.js";

const CODEC = { encode: (data: Buffer) => data, decode: (data: Buffer) => data };
class Money {
  #cents = 1;
  get cents() {
    return this.#cents;
  }
}
const LOSSY = [
  new Money(),
  ...[new Set([1]), new Map([[1, 2]]), new Error("x"), /x/, Promise.resolve(), new Uint8Array(1), new ArrayBuffer(1), new WeakMap()],
  ...[Number.NaN, Number.NEGATIVE_INFINITY, new Date(Number.NaN), () => 1, Symbol("x"), [1].values(), new URLSearchParams("a=1")],
  ...[runInNewContext("new Set([1])"), runInNewContext("new Error()"), { toJSON: () => new Set([1]) }],
];

test("a payload that would lose content is rejected wherever it is given", async (t) => {
  const node = await fakeNode(t, () => ({ body: {} }));
  for (const codec of [undefined, CODEC]) {
    const { jobs, schedules } = clientOf(t, node.url, { codec });
    for (const value of LOSSY) {
      const payload = { items: [value] };
      const error = { name: "TypeError", message: /^JSON would lose .*items\[0\]; convert it/ };
      await assert.rejects(jobs.create("q", payload), error);
      await assert.rejects(jobs.create("q", null, { tasks: { a: { payload } } }), error);
      await assert.rejects(schedules.put("s", { jobTemplate: { queue: "q", payload } }), error);
    }
  }
  assert.deepEqual(node.requests, []);
});

test("dates, big integers, instances and missing values are sent as before", async (t) => {
  class Point {
    x = 1;
  }
  const node = await fakeNode(t, () => ({ body: { job_id: "job_1" } }));
  const payload = [new Date(0), 2n ** 64n, new Point(), { a: undefined }, runInNewContext("({ b: [] })"), new URL("http://a/")];
  await clientOf(t, node.url).jobs.create("q", payload);
  assert.ok(node.requests[0]?.text.includes('["1970-01-01T00:00:00.000Z",18446744073709551616,{"x":1},{},{"b":[]},"http://a/"]'));
  await clientOf(t, node.url).jobs.create("q", [{}, Object.create(null), runInNewContext("({})"), Object(1), Object(true)]);
  assert.ok(node.requests[1]?.text.includes("[{},{},{},1,true]"));
});

test("a Map in place of an object of options is rejected", async (t) => {
  const node = await fakeNode(t, () => ({ body: { job_id: "job_1", job_template: { queue: "q", labels: {} } } }));
  const map = new Map([["a", "b"]]) as never;
  const error = { name: "TypeError", message: /must be a plain object or an array, not a Map/ };
  for (const codec of [undefined, CODEC]) {
    const { jobs, schedules } = clientOf(t, node.url, { codec });
    for (const options of [{ labels: map }, { labels: map, name: "send" }, { retry: map }, { tasks: map }]) {
      await assert.rejects(jobs.create("q", 1, options), error);
      await assert.rejects(schedules.put("s", { jobTemplate: { queue: "q", ...options } }), error);
      await assert.rejects(schedules.update("s", { jobTemplate: options }), error);
    }
    await assert.rejects(jobs.list({ labels: map }), error);
  }
  assert.ok(node.requests.every(({ method }) => method === "GET"));
});

// Node.js can be built without Temporal, as conda-forge's is. The SDK does not need it.
test("Temporal's times and durations are converted", { skip: !("Temporal" in globalThis) }, async (t) => {
  const node = await fakeNode(t, () => ({ body: { job_id: "job_1" } }));
  const { jobs } = clientOf(t, node.url);
  const berlin = Temporal.ZonedDateTime.from("2027-03-01T09:00[Europe/Berlin]");
  await jobs.create("q", 1, { runAt: berlin });
  await jobs.create("q", 1, { runAt: berlin.toInstant() });
  await jobs.create("q", 1, { delayS: Temporal.Duration.from({ days: 1, milliseconds: 500 }) });
  assert.deepEqual(
    node.requests.map(({ body }) => body.run_at ?? body.delay_s),
    ["2027-03-01T08:00:00Z", "2027-03-01T08:00:00Z", 86_400.5],
  );
  await assert.rejects(jobs.create("q", 1, { delayS: Temporal.Duration.from({ months: 1 }) }), RangeError);
});

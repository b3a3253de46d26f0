/** A job carries its own trace or none, with OpenTelemetry's real context and with a tracer that the SDK does not know. */

import assert from "node:assert/strict";
import { AsyncLocalStorage } from "node:async_hooks";
import http from "node:http";
import { type TestContext, test } from "node:test";
import { type Context, context, ROOT_CONTEXT, trace } from "@opentelemetry/api";
import { clientOf, fakeNode } from "./fake-node.js";

/** Does what HTTP instrumentation does: each request gets the trace that is active when it is made. Returns the traces by payload. */
async function instrumented(t: TestContext, active: () => string | undefined) {
  const traces: Record<string, unknown> = {};
  const node = await fakeNode(t, ({ body, headers }) => {
    for (const job of body.jobs ?? [body]) traces[job.payload] = headers.traceparent;
    return { body: body.jobs ? { results: body.jobs.map(() => ({ status: 201, job: {} })) } : { job_id: "job_1" } };
  });
  const { request } = http;
  t.mock.method(http, "request", (options: http.RequestOptions) =>
    request({ ...options, headers: { ...options.headers, traceparent: active() ?? "none" } }),
  );
  return { jobs: clientOf(t, node.url).jobs, traces, requests: node.requests };
}

test("creates share a request only if they share their OpenTelemetry span", async (t) => {
  const storage = new AsyncLocalStorage<Context>();
  context.setGlobalContextManager({
    active: () => storage.getStore() ?? ROOT_CONTEXT,
    with: (active: Context, work: () => unknown) => storage.run(active, work),
    disable() {},
  } as never);
  t.after(() => context.disable());
  const { jobs, traces, requests } = await instrumented(t, () => trace.getActiveSpan()?.spanContext().traceId);
  const inTrace = (traceId: string, payloads: number[]) =>
    context.with(trace.setSpanContext(ROOT_CONTEXT, { traceId, spanId: "1", traceFlags: 1 }), () =>
      payloads.map((payload) => jobs.create("q", payload)),
    );
  await Promise.all([...inTrace("a", [1, 2]), jobs.create("q", 3), ...inTrace("b", [4]), jobs.create("q", 5)]);
  assert.deepEqual(traces, { 1: "a", 2: "a", 3: "none", 4: "b", 5: "none" });
  assert.equal(requests.length, 3);
});

test("under another tracer, a request for several callers has no trace, and that of one caller has its own", async (t) => {
  const storage = new AsyncLocalStorage<string>();
  const { jobs, traces } = await instrumented(t, () => storage.getStore());
  await Promise.all([storage.run("a", () => jobs.create("q", 1)), storage.run("b", () => jobs.create("q", 2))]);
  await storage.run("c", () => jobs.create("q", 3));
  await storage.run("d", () => jobs.createMany([4, 5].map((payload) => ({ queue: "q", payload }))));
  assert.deepEqual(traces, { 1: "none", 2: "none", 3: "c", 4: "d", 5: "d" });
});

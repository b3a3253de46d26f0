import assert from "node:assert/strict";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test } from "node:test";
import { inspect } from "node:util";
import * as sdk from "wheelsched";
import { clientOf, fakeNode, problem, type Received, type Reply } from "./fake-node.js";

const PLACE = "01a1aaefba800279";

/** Accepts every create, and gives each job its payload as its id. */
function accept({ body }: Received, headers: Record<string, string> = {}): Reply {
  const created = (job: { payload: unknown }) => ({ job_id: `job_${job.payload}` });
  if (!body.jobs) return { status: 201, headers, body: created(body) };
  return { headers, body: { results: body.jobs.map((job: { payload: unknown }) => ({ status: 201, job: created(job) })) } };
}

function keysOf({ body, headers }: Received): string[] {
  return body.jobs?.map((job: { idempotency_key: string }) => job.idempotency_key) ?? [headers["idempotency-key"]];
}

test("fields are renamed, and user data is not", async (t) => {
  const node = await fakeNode(t, ({ body }) => ({ body: { ...body, job_id: "job_1", last_error: { an_error: 1 }, new_field: 1 } }));
  const data = { snake_case: 1, camelCase: { at_all: 2 } };
  const labels = JSON.parse('{"a_b": "1", "cD": "2", "__proto__": "3"}');
  const tasks = {
    firstTask: { timeoutS: 5, payload: data },
    payload: { target: { type: "http", url: "u", headers: { "X-aB": "1" } } },
  } as const;
  const job = await clientOf(t, node.url).jobs.create("q", data, { runAt: new Date(0), labels, tasks, name: "n" });
  assert.deepEqual(node.requests[0]?.body, {
    queue: "q",
    payload: data,
    run_at: "1970-01-01T00:00:00.000Z",
    labels: { ...labels, task: "n" },
    tasks: { firstTask: { timeout_s: 5, payload: data }, payload: tasks.payload },
  });
  assert.deepEqual([job.payload, job.labels, job.tasks, job.lastError], [data, { ...labels, task: "n" }, tasks, { an_error: 1 }]);
});

test("integers beyond 2^53 stay exact, and nothing else changes", async (t) => {
  const node = await fakeNode(t, ({ text }) => ({ body: `{"job_id":"job_1",${text.slice(1)}` }));
  const client = clientOf(t, node.url);
  const tricky = ['":9007199254740993,', "\\", '\\"', "[12345678901234567890]"];
  const payload = [2n ** 53n + 1n, -(2n ** 63n), ...tricky, 10n ** 40n, Number.MAX_SAFE_INTEGER, 0.1234567890123456, 1e300];
  assert.deepEqual((await client.jobs.create("q", payload)).payload, payload);
  assert.match(node.requests[0]?.text ?? "", /\[9007199254740993,-9223372036854775808,/);
  assert.equal((await client.jobs.create("q", 2n ** 64n)).payload, 2n ** 64n);
});

test("concurrent creates share requests of at most 1,000 jobs, and each gets its own job", async (t) => {
  const node = await fakeNode(t, accept);
  const client = clientOf(t, node.url);
  const numbers = Array.from({ length: 2500 }, (_, index) => index);
  const jobs = await Promise.all(numbers.map((number) => client.jobs.create("q", number)));
  assert.deepEqual(
    jobs.map((job) => job.jobId),
    numbers.map((number) => `job_${number}`),
  );
  assert.deepEqual(node.requests.map((request) => request.body.jobs.length).sort(), [1000, 1000, 500]);
  assert.equal(new Set(node.requests.flatMap(keysOf)).size, 2500);
  assert.equal(node.requests[0]?.headers["wheelsched-admit"], "each");
});

test("a create whose response is lost is repeated on the next node with the same key", async (t) => {
  for (const count of [1, 3]) {
    const [first, second] = [await fakeNode(t, () => "drop"), await fakeNode(t, accept)];
    await clientOf(t, [first.url, second.url]).jobs.createMany(Array(count).fill({ queue: "q", payload: 1 }));
    assert.equal(first.requests.flatMap(keysOf).length, count);
    assert.deepEqual(second.requests.flatMap(keysOf), first.requests.flatMap(keysOf));
  }
});

test("a node that answers neither a request nor a probe is left", async (t) => {
  const [silent, live] = [await fakeNode(t, () => "hang"), await fakeNode(t, accept)];
  await clientOf(t, [silent.url, live.url], { timeoutS: 3600 }).jobs.create("q", 1);
  assert.deepEqual(
    silent.requests.map((request) => request.path),
    ["/v1/jobs", "/livez"],
  );
});

test("a node is left when the caller aborts a request to it", async (t) => {
  const [silent, live] = [await fakeNode(t, () => "hang"), await fakeNode(t, accept)];
  const client = clientOf(t, [silent.url, live.url], { retries: 0 });
  await assert.rejects(client.request("GET", "/v1/queues", { signal: AbortSignal.timeout(100) }));
  await client.jobs.create("q", 1);
  assert.equal(live.requests.length, 1);
});

test("keys use the latest place, until a response names none", async (t) => {
  const places = [PLACE, PLACE, undefined, "malformed", undefined];
  const node = await fakeNode(t, (request) => {
    const place = places.shift();
    return accept(request, place ? { "Wheelsched-Place": place } : {});
  });
  const client = clientOf(t, node.url);
  for (const count of [1, 2, 1, 1, 1]) await client.jobs.createMany(Array(count).fill({ queue: "q", payload: 1 }));
  const prefixes = node.requests.flatMap(keysOf).map((key) => key.replace(/[0-9a-f-]{36}$/, ""));
  const [plain, placed] = ["wheelsched-retry:", `wheelsched-retry:${PLACE} `];
  assert.deepEqual(prefixes, [plain, placed, placed, placed, plain, plain]);
});

test("a place expires unless a response names it again", async (t) => {
  let nowMs = 0;
  t.mock.method(performance, "now", () => nowMs);
  const node = await fakeNode(t, (request) => accept(request, { "Wheelsched-Place": PLACE }));
  const client = clientOf(t, node.url);
  for (nowMs of [0, 59_000, 118_000, 178_000]) await client.jobs.create("q", 1);
  const arePlaced = node.requests.flatMap(keysOf).map((key) => key.includes(PLACE));
  assert.deepEqual(arePlaced, [false, true, true, false]);
});

test("only the items of a batch that failed for the moment are repeated", async (t) => {
  const results = [{ status: 201, job: { job_id: "job_0" } }, ...[problem(503, "unavailable"), problem(400, "run-at-too-far")].map(item)];
  const node = await fakeNode(t, (request) => (node.requests.length === 1 ? { body: { results } } : accept(request)));
  const creating = clientOf(t, node.url).jobs.createMany([0, 1, 2].map((payload) => ({ queue: "q", payload })));
  await assert.rejects(creating, (error: sdk.BatchFailedError) => {
    assert.deepEqual(error.results.slice(0, 2), [{ jobId: "job_0" }, { jobId: "job_1" }]);
    return error.results[2] instanceof sdk.RunAtTooFarError;
  });
  const [first = [], second] = node.requests.map(keysOf);
  assert.deepEqual(second, [first[1]]);
});

function item({ status, body }: { status: number; body: object }) {
  return { status, problem: body };
}

test("a job that makes a whole request unacceptable does not fail the others", async (t) => {
  const node = await fakeNode(t, (request) => (request.text.includes("poison") ? problem(400, "invalid-request") : accept(request)));
  const client = clientOf(t, node.url);
  const settled = await Promise.allSettled(["a", "poison", "b"].map((payload) => client.jobs.create("q", payload)));
  assert.deepEqual(
    settled.map(({ status }) => status),
    ["fulfilled", "rejected", "fulfilled"],
  );
});

test("a write is never reported as unavailable after a try whose outcome is unknown", async (t) => {
  const node = await fakeNode(t, () => (node.requests.length === 1 ? "drop" : problem(503, "unavailable")));
  const client = clientOf(t, node.url, { retries: 2 });
  await assert.rejects(client.jobs.create("q", 1), sdk.OutcomeUnknownError);
  await assert.rejects(client.jobs.create("q", 1), sdk.UnavailableError);
  assert.equal(node.requests.length, 6);
});

test("a request that is not idempotent is repeated only if nothing was accepted", async (t) => {
  const replies: Reply[] = [problem(503, "unavailable"), { status: 503, body: "<html>a proxy</html>" }];
  const node = await fakeNode(t, () => replies.shift() ?? { body: {} });
  await assert.rejects(clientOf(t, node.url).jobs.cancelByKey("q", "k"), sdk.OutcomeUnknownError);
  assert.equal(node.requests.length, 2);
});

test("a delete whose response is lost succeeds if the retry finds nothing", async (t) => {
  const node = await fakeNode(t, () => (node.requests.length === 1 ? "drop" : problem(404, "not-found")));
  const client = clientOf(t, node.url);
  await client.schedules.delete("s");
  await assert.rejects(client.schedules.delete("s"), sdk.NotFoundError);
});

test("errors carry the fields of the problem, and a long Retry-After is left to the caller", async (t) => {
  const quota = { ...problem(429, "quota-exceeded", { quota: "max_pending", request_id: "req_1" }), headers: { "Retry-After": "31" } };
  const node = await fakeNode(t, ({ method }) => (method === "POST" ? quota : problem(418, "from-a-later-release")));
  const client = clientOf(t, node.url);
  await assert.rejects(client.jobs.create("q", 1), {
    name: "QuotaExceededError",
    quota: "max_pending",
    requestId: "req_1",
    retryAfterS: 31,
  });
  await assert.rejects(client.jobs.get("job_1"), { name: "WheelschedError", code: "from-a-later-release", status: 418 });
  assert.equal(node.requests.length, 2);
});

test("a token file is read again after a 401, and logging the client shows no token", async (t) => {
  const folder = mkdtempSync(join(tmpdir(), "wheelsched-"));
  t.after(() => rmSync(folder, { recursive: true }));
  const tokenFile = join(folder, "token");
  const node = await fakeNode(t, ({ headers }) =>
    headers.authorization === "Bearer new" ? { body: {} } : problem(401, "unauthenticated"),
  );
  writeFileSync(tokenFile, "# a comment\nold\n");
  const client = clientOf(t, node.url, { tokenFile });
  await assert.rejects(client.queues.get("q"), sdk.UnauthenticatedError);
  writeFileSync(tokenFile, "new\n");
  await client.queues.get("q");
  assert.doesNotMatch(inspect(new sdk.Client({ token: "wst_secret" }), { depth: 9 }), /wst_secret/);
});

for (const rotations of [2, 10, 1000]) {
  test(`a call follows up to ten of ${rotations} rotations of its token`, async (t) => {
    const folder = mkdtempSync(join(tmpdir(), "wheelsched-"));
    t.after(() => rmSync(folder, { recursive: true }));
    const tokenFile = join(folder, "token");
    let current = 0;
    const node = await fakeNode(t, () => {
      if (current === rotations) return { body: {} };
      writeFileSync(tokenFile, `token${++current}\n`);
      return problem(401, "unauthenticated");
    });
    writeFileSync(tokenFile, "token0\n");
    const call = clientOf(t, node.url, { tokenFile }).queues.get("q");
    await (rotations <= 10 ? call : assert.rejects(call, sdk.UnauthenticatedError));
    assert.deepEqual(
      node.requests.map(({ headers }) => headers.authorization),
      Array.from({ length: Math.min(rotations, 10) + 1 }, (_, number) => `Bearer token${number}`),
    );
  });
}

test("closing waits for the creates that are under way", async (t) => {
  const node = await fakeNode(t, accept);
  const client = clientOf(t, node.url);
  const creating = client.jobs.create("q", 1);
  await client.close();
  assert.equal((await creating).jobId, "job_1");
  await assert.rejects(client.jobs.create("q", 2), /the client is closed/);
});

test("a wait ends with the reason of its signal", async (t) => {
  const abort = new AbortController();
  const node = await fakeNode(t, ({ path }) => {
    if (!path.includes("wait_s")) return { body: { status: "QUEUED" } };
    abort.abort(new Error("enough"));
    return "hang";
  });
  await assert.rejects(clientOf(t, node.url).jobs.wait("job_1", { signal: abort.signal }), /enough/);
});

test("bad arguments are rejected before anything is sent", async (t) => {
  const node = await fakeNode(t, accept);
  const client = clientOf(t, node.url);
  assert.throws(() => new sdk.Client({ urls: "ftp://ada:secret@localhost" }), /^TypeError: ftp:\/\/localhost is not an http URL/);
  assert.throws(() => new sdk.Client({ token: "a\nb" }), /the token must consist of visible ASCII/);
  assert.throws(() => new sdk.Client({ tenant: "" }), /tenant is empty/);
  assert.throws(() => new sdk.Client({ timeoutS: Number.NaN }), /timeoutS must be a number/);
  await assert.rejects(client.jobs.create("q", 1, { idempotencyKey: "a b" }), /idempotencyKey/);
  await assert.rejects(client.jobs.get(".."), /not a valid id/);
  await assert.rejects(client.jobs.cancelByKey("q", undefined as never), /jobKey must be/);
  assert.deepEqual(node.requests, []);
});

test("a value that JSON would turn into null is rejected by name", async (t) => {
  const node = await fakeNode(t, accept);
  const client = clientOf(t, node.url);
  await assert.rejects(client.queues.put("q", { ratePerS: Number.NaN }), /ratePerS must be a finite number, not NaN/);
  await assert.rejects(client.jobs.create("q", 1, { runAt: new Date("never") }), /runAt is an invalid Date/);
  const tasks = { payload: { retry: { maxBackoffS: Number.POSITIVE_INFINITY } } };
  await assert.rejects(client.jobs.create("q", 1, { tasks }), /tasks.payload.retry.maxBackoffS must be a finite number/);
  await assert.rejects(client.jobs.list({ limit: Number.NaN }), /limit must be a finite number/);
  assert.equal(node.requests.length, 0);
});

test("a wait ends although the node hangs", { timeout: 60_000 }, async (t) => {
  const node = await fakeNode(t, ({ path }) => (path === "/v1/jobs/known" ? { body: { job_id: "known", status: "QUEUED" } } : "hang"));
  const { jobs } = clientOf(t, node.url, { timeoutS: 3600 });
  await Promise.all([
    assert.rejects(jobs.wait("known", { timeoutS: 0.1 }), { name: "WaitTimeoutError", message: "known is still QUEUED after 0.1 s" }),
    assert.rejects(jobs.wait("other", { timeoutS: 0.1 }), { name: "WaitTimeoutError", message: "other is still unknown after 0.1 s" }),
  ]);
});

test("a failed job shows its error in words", async (t) => {
  const error = { type: "KeyError", message: "'ada'", traceback: "Traceback" };
  const node = await fakeNode(t, () => ({ body: { job_id: "job_1", status: "DEAD", last_error: error } }));
  await assert.rejects(clientOf(t, node.url).jobs.wait("job_1"), { message: "job_1 is DEAD: KeyError: 'ada'" });
});

/** Starts a node that has room for one child at every second request, or for only the first child if `isFull`. */
async function nodeWithQuota(t: Parameters<typeof fakeNode>[0], quota: string, isFull = false) {
  const accepted: unknown[] = [];
  let createCount = 0;
  const node = await fakeNode(t, ({ path, body }) => {
    if (!path.startsWith("/v1/jobs:batch") && !body?.parent) return { body: { job_id: "parent" } };
    const hasRoom = createCount++ % 2 === 0 && !(isFull && accepted.length > 0);
    const results = (body.jobs ?? [body]).map((job: { payload: unknown }, index: number) =>
      hasRoom && index === 0 && accepted.push(job.payload)
        ? { status: 201, job: { job_id: "child" } }
        : { status: 429, problem: problem(429, "quota-exceeded", { quota }).body },
    );
    return body.jobs ? { body: { results } } : { status: results[0].status, body: results[0].job ?? results[0].problem };
  });
  return { accepted, requests: node.requests, jobs: clientOf(t, node.url, { retries: 0 }).jobs };
}

test("children wait for room under a quota", async (t) => {
  const { accepted, requests, jobs } = await nodeWithQuota(t, "max_pending");
  await jobs.fanOut("parents", null, async (parent) => {
    assert.equal(await parent.addMany([1, 2].map((payload) => ({ queue: "children", payload }))), 2);
    await parent.add("children", 3);
  });
  assert.deepEqual([accepted, requests.at(-1)?.path], [[1, 2, 3], "/v1/jobs/parent:close"]);
});

test("a quota that will never have room cancels nothing, and a signal ends the wait for one that may", async (t) => {
  const { requests, jobs } = await nodeWithQuota(t, "max_due_per_minute", true);
  const children = [1, 2].map((payload) => ({ queue: "children", payload, runAt: "2027-01-01T00:00:00Z" }));
  const fanningOut = jobs.fanOut("parents", null, (parent) => parent.addMany(children));
  await assert.rejects(fanningOut, sdk.BatchFailedError);
  assert.ok(!requests.some(({ method }) => method === "DELETE"));
  const signal = AbortSignal.abort(new Error("shutting down"));
  const waiting = jobs.fanOut("parents", null, (parent) => parent.add("children", 3), { signal });
  await assert.rejects(waiting, /shutting down/);
});

test("a queue's rewrites keep the names of their headers", async (t) => {
  const node = await fakeNode(t, ({ body }) => ({ body: { settings: body } }));
  const urls = { from: "https://a.example", to: "https://b.example" };
  const callbackRewrites = [{ ...urls, secretHeaders: { "X-Key": "api" } }];
  const queue = await clientOf(t, node.url).queues.put("q", { callbackRewrites });
  assert.deepEqual(node.requests[0]?.body, { callback_rewrites: [{ ...urls, secret_headers: { "X-Key": "api" } }] });
  assert.deepEqual(queue.settings.callbackRewrites, callbackRewrites);
});

test("a condition that is passed in the wrong way is rejected, instead of dropped", async (t) => {
  const node = await fakeNode(t, () => ({ body: {} }));
  const { jobs, schedules } = clientOf(t, node.url);
  await assert.rejects(jobs.cancel("job_1", true as never), /options must be an object/);
  for (const options of [3, { version: 3 }] as never[]) {
    await assert.rejects(jobs.update("job_1", { priority: "bulk" }, options), /its options are ifVersion/);
    await assert.rejects(schedules.put("s", { everyS: 5, jobTemplate: { queue: "q" } }, options), /its options are ifVersion/);
    await assert.rejects(schedules.update("s", { everyS: 5 }, options), /its options are ifVersion/);
  }
  assert.deepEqual(node.requests, []);
});

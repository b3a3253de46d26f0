/** Mistakes that released programs may make, and that therefore get a warning instead of an error. */

import assert from "node:assert/strict";
import { type TestContext, test } from "node:test";
import { byName, Client, Worker } from "wheelsched";
import { clientOf, fakeNode } from "./fake-node.js";

/** Returns a function that takes the warnings since its last call. */
function watchWarnings(t: TestContext): () => string {
  const { mock } = t.mock.method(process, "emitWarning", () => {});
  return () => {
    const messages = mock.calls.map((call) => call.arguments[0]).join("\n");
    mock.resetCalls();
    return messages;
  };
}

test("a constructor warns once of its unknown options, without their values", (t) => {
  const take = watchWarnings(t);
  const client = new Client({ urls: "http://127.0.0.1:1", retries: 1, backoff: { initialS: 1, capS: 2 }, unset: undefined } as object);
  new Worker(client, { q() {} }, { concurrency: 1, name: "w", leaseS: 5, waitS: 1, graceS: 1, handleSignals: false, jobLogs: "never" });
  assert.equal(take(), "");
  for (const _ of [1, 2]) new Worker(client, { q() {} }, { limiter: { max: 1 }, connection: {} } as object);
  assert.match(take(), /^Worker ignores "limiter", "connection"; its options are concurrency, .*jobLogs$/);
  new Client({ url: "http://ada:secret@127.0.0.1:1" } as object);
  assert.match(take(), /^Client ignores "url"; its options are urls, [\w, ]+$/);
  new Client("http://ada:secret@127.0.0.1:1" as never);
  assert.match(take(), /^Client ignores an argument that is not an object of options; [\w, ]+$/);
  new Client({ backoff: { delay: 1000 } } as object);
  assert.match(take(), /^the backoff of Client ignores "delay"/);
});

test("byName warns of an instance whose handlers are methods", (t) => {
  const take = watchWarnings(t);
  class Mailer {
    readonly host = "smtp";
    send() {}
  }
  byName({ send() {} });
  byName({}, () => {});
  assert.equal(take(), "");
  byName(new Mailer() as never, () => {});
  assert.match(take(), /^byName was given no handlers/);
});

test("each kind of schedule warning is shown once, up to 64 kinds", async (t) => {
  const take = watchWarnings(t);
  let warnings: string[] = [];
  const { schedules } = clientOf(t, (await fakeNode(t, () => ({ body: { name: "s", warnings } }))).url);
  for (const zone of ["Etc/GMT+5 is UTC-05:00", "Etc/GMT+6 is UTC-06:00"]) {
    warnings = ["most schedules run at minute 0; spread them", `${zone}, because the sign in these names is reversed`];
    await schedules.put("s", { jobTemplate: { queue: "q" } });
  }
  assert.match(take(), /^schedule s: Etc\/GMT\+5 .*reversed \(not repeated.*\)$/);
  warnings = Array.from({ length: 100 }, (_, index) => "a".repeat(index + 1));
  await schedules.get("s");
  assert.equal(take(), "");
  await schedules.update("s", {});
  assert.equal(take().split("\n").length, 63);
});

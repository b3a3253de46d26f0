/** An option works or is rejected. */

import assert from "node:assert/strict";
import { test } from "node:test";
import { byName, Client, Worker } from "wheelsched";

test("a constructor rejects its unknown options, without showing their values", () => {
  const client = new Client({ urls: "http://127.0.0.1:1", retries: 1, backoff: { initialS: 1, capS: 2 }, unset: undefined } as object);
  new Worker(client, { q() {} }, { concurrency: 1, name: "w", leaseS: 5, waitS: 1, graceS: 1, handleSignals: false, jobLogs: "never" });
  const limited = { limiter: { max: 1 }, connection: {} } as object;
  assert.throws(() => new Worker(client, { q() {} }, limited), /Worker has no option "limiter", "connection"; its options are concurrency/);
  const url = "http://ada:secret@127.0.0.1:1";
  assert.throws(() => new Client({ url } as object), /^TypeError: Client has no option "url"; its options are urls, [\w, ]+$/);
  assert.throws(() => new Client(url as never), /^TypeError: Client needs an object of options; [\w, ]+$/);
  assert.throws(() => new Client({ backoff: { delay: 1000 } } as object), /the backoff of Client has no option "delay"/);
});

test("byName rejects an instance whose handlers are methods", () => {
  class Mailer {
    readonly host = "smtp";
    send() {}
  }
  byName({ send() {} });
  byName({}, () => {});
  assert.throws(() => byName(new Mailer() as never, () => {}), /byName was given no handlers/);
});

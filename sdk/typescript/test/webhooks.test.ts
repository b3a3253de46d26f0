import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import { signCallback, verifyCallback } from "wheelsched";

interface Vector {
  name: string;
  body: string;
  headers: Record<string, string>;
  secrets: string[];
  now_s: number;
  key?: string;
  error?: string;
}

const VECTORS: Vector[] = readFileSync(join(__dirname, "../../../tests/vectors/webhooks.jsonl"), "utf8")
  .trim()
  .split("\n")
  .map((line) => JSON.parse(line));
const SECRET = "whsec_bmV3";

for (const { name, body, headers, secrets, now_s, key, error } of VECTORS) {
  test(`vector: ${name}`, () => {
    const verify = () => verifyCallback(Buffer.from(body, "base64"), headers, secrets, { now: new Date(now_s * 1000) });
    if (error) assert.throws(verify, { name: "InvalidSignatureError", message: new RegExp(error) });
    else assert.equal(verify().idempotencyKey, key);
  });
}

test("signing gives the headers of the first vector", () => {
  const { body, headers, secrets, now_s, key = "" } = VECTORS[0] as Vector;
  assert.deepEqual(signCallback(Buffer.from(body, "base64"), { idempotencyKey: key, secrets, at: new Date(now_s * 1000) }), headers);
});

test("the payload and the unsigned headers are read from a Fetch API request", () => {
  const body = '{"id": 9007199254740993}';
  const unsigned = { "Wheelsched-Attempt": "3", "Wheelsched-Fencing-Token": "77", "Wheelsched-Deadline": "2026-01-03T04:05:36.250Z" };
  const call = verifyCallback(body, new Headers({ ...signCallback(body, { idempotencyKey: "k", secrets: SECRET }), ...unsigned }), SECRET);
  assert.deepEqual(
    [call.payload, call.attempt, call.fencingToken, call.deadline],
    [{ id: 2n ** 53n + 1n }, 3, 77, new Date("2026-01-03T04:05:36.250Z")],
  );
});

test("the last attempt has no attempts left, and the header is optional", () => {
  const headers = signCallback("", { idempotencyKey: "k", secrets: SECRET });
  assert.equal(verifyCallback("", { ...headers, "Wheelsched-Attempts-Left": "0" }, SECRET).attemptsLeft, 0);
  assert.equal(verifyCallback("", headers, SECRET).attemptsLeft, undefined);
});

test("a malformed secret or a parsed body is the caller's mistake", () => {
  for (const secret of ["", "whsec_", "secret", "whsec_?", "c2VjcmV0", [], undefined as never]) {
    assert.throws(() => verifyCallback("{}", {}, secret), { name: "TypeError", message: /secret/ });
  }
  assert.throws(() => verifyCallback({} as never, {}, SECRET), /express\.raw/);
});

test("an invalid tolerance is the caller's mistake, not the sender's", () => {
  const headers = signCallback("{}", { idempotencyKey: "k", secrets: SECRET });
  for (const toleranceS of [Number.NaN, -1]) {
    assert.throws(() => verifyCallback("{}", headers, SECRET, { toleranceS }), { name: "RangeError", message: /toleranceS/ });
  }
});

/** Steps whose results are stored as blobs. */

import assert from "node:assert/strict";
import { type TestContext, test } from "node:test";
import { problem, type Received, type Reply } from "./fake-node.js";
import { work } from "./fake-work.js";

const LARGE = "x".repeat(100_000);
const LOSS = { paths: [["blob", 0]] };
const isBlob = ({ path }: Received) => path.includes("/steps?blob=");
const isCheckpoint = ({ path }: Received) => path.endsWith(":checkpoint");

/** Runs a job that takes a step for each result, and returns the requests that have saved them. */
async function save(t: TestContext, results: unknown[], job = {}, intercept?: (request: Received) => Reply | undefined) {
  const { outcomes, requests } = await work(
    t,
    [job],
    async (active) => {
      for (const [at, result] of results.entries()) assert.deepEqual(await active.step(`page-${at}`, () => result), result);
    },
    intercept && { intercept },
  );
  assert.equal((await outcomes())[0]?.outcome, "succeeded");
  return requests.filter((request) => isBlob(request) || isCheckpoint(request));
}

test("a step sends the same bytes however large the earlier results are", async (t) => {
  for (const size of [10_000, 60_000, 2_000_000]) {
    const sent = await save(t, ["x".repeat(size), "x".repeat(size), LARGE, 1]);
    assert.deepEqual(
      sent.slice(4).map(({ text }) => text.length),
      [100_025, 193, 204],
    );
  }
});

test("many results of moderate size leave the checkpoint small", async (t) => {
  const last = (await save(t, Array(150).fill("x".repeat(1_000)))).at(-1);
  assert.equal(Object.keys(last?.body.state.steps).length, 150);
  assert.ok(last && last.text.length < 8_192 + 150 * 60);
});

test("a new blob takes the lowest number that the claim's checkpoint does not use", async (t) => {
  const checkpoint = { steps: { earlier: { blob: 2 }, plain: { blob: 1 } }, step_losses: { earlier: LOSS } };
  const sent = await save(t, [LARGE, LARGE], { checkpoint });
  assert.deepEqual(
    sent.filter(isBlob).map(({ path }) => path.at(-1)),
    ["1", "3"],
  );
});

test("a result stays in the checkpoint on format 8, and during an outage if it is moderate", async (t) => {
  for (const [size, reply] of [
    [50_000, problem(503, "unavailable", { required_format: 9 })],
    [20_000, problem(503, "unavailable")],
  ] as const) {
    const sent = await save(t, ["x".repeat(size)], {}, (request) => (isBlob(request) ? reply : undefined));
    assert.deepEqual(sent.at(-1)?.body.state, { steps: { "page-0": "x".repeat(size) } });
  }
});

test("a handler does not see a temporary failure of a blob's upload or download, and gets what JSON has lost", async (t) => {
  const checkpoint = { steps: { old: { blob: 1 } }, step_losses: { old: LOSS } };
  let tries = 0;
  const intercept = (request: Received): Reply | undefined => {
    if (!isBlob(request)) return undefined;
    return ++tries % 2 ? problem(401, "unauthorized") : { body: { result: { text: "saved", tags: null }, loss: { paths: [["tags"]] } } };
  };
  const { outcomes } = await work(
    t,
    [{ checkpoint }],
    async (job) => {
      const old = await job.step("old", () => ({ text: "ran again", tags: new Set() }));
      assert.throws(() => old.tags.size, /has no JSON form/);
      return [old.text, (await job.step("new", () => LARGE)).length];
    },
    { intercept },
  );
  assert.deepEqual([(await outcomes())[0]?.result, tries], [["saved", 100_000], 4]);
});

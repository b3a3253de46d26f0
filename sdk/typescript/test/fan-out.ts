/** The TypeScript producer and worker that `tests/harness/fan_out_kills.py` describes. */

import { Client, FatalError, type Handler, Worker } from "wheelsched";

const client = new Client({ retries: 100 });
const retry = { maxAttempts: 100, initialBackoffS: 0, maxBackoffS: 0 };

const children: Handler<number> = async ({ payload, parent }) => {
  if (payload % 100 === 7) throw new FatalError("a seven");
  if (payload % 100 === 3) await client.jobs.create("children", -payload, { parent, retry, idempotencyKey: `sibling-${payload}` });
  return payload;
};

const parents: Handler = async (job) => {
  let sum = 0;
  for await (const child of job.iterateChildren<number>({ status: "SUCCEEDED" })) sum += child.result ?? 0;
  return { children: job.children, sum };
};

function* numbers(count: number) {
  for (let payload = 0; payload < count; payload++) yield { queue: "children", payload, retry };
}

if (process.argv[2] === "work") {
  void new Worker(client, { children, parents }, { concurrency: 200, leaseS: 5 }).on("error", () => {}).run();
} else {
  void client.jobs.fanOut(
    "parents",
    null,
    async (parent) => {
      console.log(parent.jobId);
      await parent.add("gate", null);
      await parent.addMany(numbers(Number(process.argv[3])));
    },
    { retry, when: "ended" },
  );
}

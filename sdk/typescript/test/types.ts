/** Code that must and must not compile. It is never run. */

import { type ActiveJob, type api, byName, Client, type ErrorCode, Worker } from "wheelsched";

type Refund = { order: number };
type Order = { items: string[] };

interface Payloads {
  mail: { to: string };
  partner: Refund | Order;
}

export async function payloads(): Promise<void> {
  const client = new Client<Payloads>();
  (await client.jobs.create("mail", { to: "ada" }, { delayS: 60, runAt: undefined })).payload?.to.toUpperCase();
  // @ts-expect-error: the payload has the wrong type.
  await client.jobs.create("mail", { to: 1 });
  // @ts-expect-error: the queue is misspelled.
  await client.jobs.create("mial", { to: "ada" });
  // @ts-expect-error: the option is misspelled.
  await client.jobs.create("mail", { to: "ada" }, { delay: 60 });
  // @ts-expect-error: the payload belongs to another queue.
  await client.jobs.createMany([{ queue: "mail", payload: { order: 1 } }]);

  new Worker(client, {
    mail: (job) => job.payload.to.toUpperCase(),
    partner: byName({ refund: (job: ActiveJob<Refund>) => job.payload.order, order: (job: ActiveJob<Order>) => job.payload.items }),
  });
  // @ts-expect-error: the payload has no such field.
  new Worker(client, { mail: (job) => job.payload.from });
  // @ts-expect-error: the queue is misspelled.
  new Worker(client, { mial: () => {} });
  new Worker(new Client(), { anything: (job) => job.payload.whatever });
}

export const batches: api.CompletionBatch[] = [
  { completions: [{ token: "t", outcome: "succeeded" }] },
  // @ts-expect-error: the outcome is misspelled.
  { completions: [{ token: "t", outcome: "suceeded" }] },
  // @ts-expect-error: the field is misspelled.
  { completions: [{ token: "t", outcome: "succeeded", reslt: 1 }] },
];

// @ts-expect-error: the code is misspelled.
export const code: ErrorCode = "not-fund";

/** The application code that the guide's examples import. It prints a line of JSON for each thing that it does. */

import { createHash } from "node:crypto";
import { existsSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import type { Callback, Client } from "wheelsched";
import { client } from "./client.js";

function record(event: string, details: object = {}): void {
  console.log(`shop: ${JSON.stringify({ event, ...details })}`);
}

// Like a pool of connections, the open database keeps the process alive.
let connection: NodeJS.Timeout | undefined;
let isClosed = false;

export const database = {
  use(): void {
    if (isClosed) throw new Error("the database is closed");
    connection ??= setInterval(() => {}, 1000);
  },
  async close(): Promise<void> {
    isClosed = true;
    clearInterval(connection);
    record("database closed");
  },
};

/** Runs until the test creates the file `FINISH_FILE`. The recipient says who closes the client. */
export async function sendMail(to: string): Promise<string> {
  database.use();
  if (to === "client-first") process.prependOnceListener("SIGTERM", () => void client.close());
  record("mail started");
  while (!existsSync(process.env.FINISH_FILE ?? "")) await sleep(20);
  database.use();
  await (client as unknown as Client).jobs.create("receipts", to);
  if (to === "handler") void client.close();
  record("mail sent");
  return `sent to ${to}`;
}

export async function markPaid(call: Callback): Promise<void> {
  let payload: unknown;
  try {
    payload = call.payload;
  } catch {
    // The body is not JSON.
  }
  record("paid", { key: call.idempotencyKey, sha256: createHash("sha256").update(call.body).digest("hex"), payload });
}

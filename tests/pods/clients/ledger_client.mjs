// The TypeScript SDK's counterpart of ledger_client.py: `ledger_client.mjs typescript create|batch|work`.
import { appendFileSync } from "node:fs";
import { setTimeout } from "node:timers/promises";
import { Client, Worker } from "wheelsched";

const [queue, role] = process.argv.slice(2);
const client = new Client();
const record = (event, key) => appendFileSync("ledger", `${event} ${key}\n`);

if (role === "work") {
  await new Worker(client, { [queue]: async (job) => record("ran", job.payload) }).run();
} else {
  let isStopping = false;
  let number = 0;
  process.on("SIGTERM", () => (isStopping = true));
  while (!isStopping) {
    const keys = Array.from({ length: role === "batch" ? 3 : 1 }, () => `${queue}-${role}-${number++}`);
    try {
      if (role === "batch") await client.jobs.createMany(keys.map((payload) => ({ queue, payload })));
      else await client.jobs.create(queue, keys[0]);
      for (const key of keys) record("accepted", key);
    } catch (error) {
      record("failed", `${keys[0]}: ${error}`);
    }
    await setTimeout(500);
  }
}

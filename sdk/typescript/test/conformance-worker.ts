/** The worker that `sdk/conformance` tests: `make conformance WORKER="node sdk/typescript/build/conformance-worker.js"`. */

import { Client, FatalError, type Handler, RetryError, Worker } from "wheelsched";

type Action =
  | { action: "echo"; value: unknown }
  | { action: "fail"; message: string; times: number; crash?: boolean }
  | { action: "fatal"; message: string }
  | { action: "large"; length: number; unencodable?: boolean }
  | { action: "hold"; url: string; acknowledge?: boolean; on_stop?: "ignore" | "return" | "swallow" | "wrap" | "retry" }
  | { action: "count"; to: number; reset?: boolean }
  | { action: "log"; lines: number; length: number };

const handle: Handler<Action> = async (job, signal) => {
  const { payload, attempt } = job;
  switch (payload.action) {
    case "echo":
      return payload.value;
    case "fail":
      if (attempt <= payload.times) throw payload.crash ? null : new Error(payload.message);
      return attempt;
    case "fatal":
      throw new FatalError(payload.message);
    case "large": {
      const cycle: unknown[] = [];
      cycle.push(cycle);
      return payload.unencodable ? cycle : "x".repeat(payload.length);
    }
    case "count": {
      const count = Number(job.checkpoint ?? 0) + 1;
      if (payload.reset) await job.saveCheckpoint(0);
      await job.saveCheckpoint(count);
      if (count < payload.to) throw new Error("not yet");
      return { count, redelivered: job.redelivered ?? false };
    }
    case "log":
      for (let number = 1; number <= payload.lines; number++) job.log(String(number).padEnd(payload.length));
      throw new FatalError("logged");
    case "hold":
      if (payload.acknowledge) await job.acknowledge();
      try {
        await (await fetch(payload.url, payload.on_stop === "ignore" ? {} : { signal })).arrayBuffer();
      } catch (error) {
        if (payload.on_stop === "wrap") throw new Error("the request failed");
        if (payload.on_stop === "retry") throw new RetryError("the request failed", { afterS: 60 });
        if (payload.on_stop === "return") return null;
        if (payload.on_stop !== "swallow") throw error;
        await job.step("next", () => null).catch(() => {});
      }
      return null;
  }
};

const { env } = process;
const options = {
  concurrency: Number(env.CONFORMANCE_SLOTS),
  leaseS: Number(env.CONFORMANCE_LEASE_S),
  graceS: Number(env.CONFORMANCE_GRACE_S),
};
void new Worker(new Client(), { [String(env.CONFORMANCE_QUEUE)]: handle }, options).run();

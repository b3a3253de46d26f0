/** Runs a worker against a fake node. */

import type { TestContext } from "node:test";
import { type Handler, Worker, type WorkerOptions } from "wheelsched";
import { clientOf, fakeNode, type Received, type Reply, until } from "./fake-node.js";

export interface Completion {
  token: string;
  outcome: string;
  result?: unknown;
  error?: { type: string; message: string; traceback?: string };
  retry_after_s?: number;
}

interface Setup extends WorkerOptions {
  intercept?: (request: Received) => Reply | Promise<Reply> | undefined;
}

/** Starts a worker on a fake node that has one job for each element of `jobs`. A job's lease token is its index. */
export async function work(t: TestContext, jobs: object[], handler: Handler, { intercept, ...options }: Setup = {}) {
  const waiting = jobs.map((job, index) => ({ queue: "q", lease_token: `${index}`, labels: {}, timeout_s: 3600, attempt: 1, ...job }));
  const completions = new Map<string, Completion>();
  const node = await fakeNode(t, (request) => {
    const { path, body } = request;
    const intercepted = intercept?.(request);
    if (intercepted) return intercepted;
    for (const completion of body?.completions ?? []) completions.set(completion.token, completion);
    const results = (body?.completions ?? body?.heartbeats ?? []).map(() => ({ status: 200 }));
    if (path !== "/v1/claims") return { body: { results } };
    return waiting.length === 0 && body.wait_s > 0 ? "hang" : { body: { jobs: waiting.splice(0, body.max), results } };
  });
  const worker = new Worker(clientOf(t, node.url), { q: handler }, { handleSignals: false, ...options });
  const problems: string[] = [];
  worker.on("error", (error) => problems.push(error.message)).on("failed", () => {});
  const running = worker.run();
  t.after(() => worker.close());
  const outcomes = async () => {
    await until(() => completions.size === jobs.length);
    await worker.close();
    return [...completions.values()].sort((one, other) => Number(one.token) - Number(other.token));
  };
  return { worker, running, problems, outcomes, completions, requests: node.requests };
}

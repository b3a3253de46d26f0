/** Runs `Heartbeats` in a thread of its own, so that a handler which blocks the event loop does not cost any job its lease. */

import { once } from "node:events";
import { join } from "node:path";
import { Worker as Thread } from "node:worker_threads";
import { type HeartbeatCommand, type HeartbeatNews, type HeartbeatSettings, Heartbeats } from "./heartbeats.js";

export interface HeartbeatSender {
  handle(command: HeartbeatCommand): void;
  close(): void;
}

/**
 * Starts the thread. If its file is missing, as it is once a bundler has merged the package, heartbeats use this event loop instead.
 *
 * @param onCrash Called if the thread dies after it has started.
 */
export async function startHeartbeats(
  settings: HeartbeatSettings,
  tell: (news: HeartbeatNews) => void,
  onCrash: (error: Error) => void,
): Promise<HeartbeatSender> {
  try {
    // The thread needs none of the program's loaders and preloaded modules.
    const env = { ...process.env, NODE_OPTIONS: "" };
    const thread = new Thread(join(__dirname, "heartbeat-thread-main.js"), { workerData: settings, execArgv: [], env });
    await once(thread, "message");
    thread.on("message", tell).on("error", onCrash);
    return { handle: (command) => thread.postMessage(command), close: () => void thread.terminate() };
  } catch (error) {
    tell({ type: "error", message: `no thread could be started (${error}), so a handler that blocks the event loop can lose its lease` });
    return new Heartbeats(settings, tell);
  }
}

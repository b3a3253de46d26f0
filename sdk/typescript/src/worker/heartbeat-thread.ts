/** Runs `Heartbeats` in a thread of its own, so that a handler which blocks the event loop does not cost any job its lease. */

import { once } from "node:events";
import { join } from "node:path";
import { getCACertificates } from "node:tls";
import { Worker as Thread } from "node:worker_threads";
import { type HeartbeatCommand, type HeartbeatNews, type HeartbeatSettings, Heartbeats } from "./heartbeats.js";
import { LongPollSender, type PollNews } from "./long-polls.js";

/** The source of the thread's program. Only the build for bundlers defines it. */
declare const THREAD_PROGRAM: string | undefined;

export interface HeartbeatSender {
  /** Sends long polls from the thread, if there is one. */
  readonly longPolls?: LongPollSender;
  handle(command: HeartbeatCommand): void;
  close(): void;
}

/**
 * Starts the thread. If that fails, for example because its file is missing, heartbeats use this event loop instead.
 *
 * @param onCrash Called if the thread dies after it has started.
 */
export async function startHeartbeats(
  settings: HeartbeatSettings,
  usesTls: boolean,
  tell: (news: HeartbeatNews) => void,
  onCrash: (error: Error) => void,
): Promise<HeartbeatSender> {
  try {
    // The thread needs none of the program's loaders and preloaded modules.
    const env = { ...process.env, NODE_OPTIONS: "" };
    // Node.js keeps the trusted CAs for each thread, and this one gets none of the flags that choose them.
    const certificates = usesTls ? getCACertificates("default") : undefined;
    const options = { workerData: { ...settings, certificates }, execArgv: [], env };
    const thread =
      typeof THREAD_PROGRAM === "string"
        ? new Thread(THREAD_PROGRAM, { ...options, eval: true })
        : new Thread(join(__dirname, "heartbeat-thread-main.js"), options);
    await once(thread, "message");
    const longPolls = new LongPollSender((command) => thread.postMessage(command));
    thread.on("message", (news: HeartbeatNews | PollNews) => {
      if (news.type === "polled" || news.type === "poll-failed") longPolls.onNews(news);
      else tell(news);
    });
    thread.on("error", (error: Error) => {
      onCrash(error);
      longPolls.onCrash(error);
    });
    return { longPolls, handle: (command) => thread.postMessage(command), close: () => void thread.terminate() };
  } catch (error) {
    tell({ type: "error", message: `no thread could be started (${error}), so a handler that blocks the event loop can lose its lease` });
    return new Heartbeats(settings, tell);
  }
}

/** Notices a process that lives on after a signal or a client has stopped its workers, as a web server does. Nothing would run its jobs. */

import { sharedValue } from "../copies.js";

const EXIT_MS = 5_000;

export type StopCause = NodeJS.Signals | "client.close()";

interface Workers {
  running: number;
  /** What has stopped one of them, until that has been reported. */
  cause?: StopCause | undefined;
  timer?: NodeJS.Timeout;
}

const workers = sharedValue<Workers>("workers", () => ({ running: 0 }));

export function noteWorkerStarted(): void {
  workers.running++;
  clearTimeout(workers.timer);
}

/** Calls `log` if the process is still alive a while after its last worker has stopped, unless the application has closed them all itself. */
export function noteWorkerStopped(cause: StopCause | undefined, log: (text: string) => void): void {
  workers.cause ??= cause;
  if (--workers.running > 0 || workers.cause === undefined) return;
  const remedy =
    workers.cause === "client.close()"
      ? "give the worker its own client, or call worker.close() if it should stop"
      : "exit once run() resolves, or pass handleSignals: false and call worker.close() in the application's own shutdown";
  const text = `${workers.cause} has stopped the worker, but the process is still running and takes no jobs; ${remedy}`;
  workers.cause = undefined;
  workers.timer = setTimeout(log, EXIT_MS, text).unref();
}

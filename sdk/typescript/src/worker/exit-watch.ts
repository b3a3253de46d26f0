/** Notices a process that lives on after a signal has stopped its workers, as a web server does. Nothing would run its jobs. */

import { sharedValue } from "../copies.js";

const EXIT_MS = 5_000;

interface Workers {
  running: number;
  /** The signal that has stopped one of them, until that has been reported. */
  signal?: NodeJS.Signals | undefined;
  timer?: NodeJS.Timeout;
}

const workers = sharedValue<Workers>("workers", () => ({ running: 0 }));

export function noteWorkerStarted(): void {
  workers.running++;
  clearTimeout(workers.timer);
}

/** Calls `log` if the process is still alive a while after its last worker has stopped, and a signal was the cause. */
export function noteWorkerStopped(received: NodeJS.Signals | undefined, log: (text: string) => void): void {
  workers.signal ??= received;
  if (--workers.running > 0 || workers.signal === undefined) return;
  const text =
    `${workers.signal} has stopped the worker, but the process is still running and takes no jobs; exit once run() resolves, ` +
    "or pass handleSignals: false and call worker.close() in the application's own shutdown";
  workers.signal = undefined;
  workers.timer = setTimeout(log, EXIT_MS, text).unref();
}

/** Deals with a process that lives on after a signal or a client has stopped its workers, as a web server does. */

import { sharedValue } from "../copies.js";

// The time for whatever the application does once `run` has resolved.
const EXIT_MS = 5_000;

/** A signal that would have ended the process if it had no worker, or the close of a client. */
export type StopCause = NodeJS.Signals | "client.close()";

interface Workers {
  running: number;
  /** What has stopped one of them, until the last has stopped. */
  cause?: StopCause | undefined;
  timer?: NodeJS.Timeout;
  signalListeners: WeakSet<object>;
}

const workers = sharedValue<Workers>("workers", () => ({ running: 0, signalListeners: new WeakSet() }));

/** Adds a worker's listener. It goes first, because Node.js removes an application's `once` listener as it calls that. */
export function listenFor(signal: NodeJS.Signals, listener: (signal: NodeJS.Signals) => void): void {
  workers.signalListeners.add(listener);
  process.prependListener(signal, listener);
}

export function isHandledByApplication(signal: NodeJS.Signals): boolean {
  return process.listeners(signal).some((listener) => !workers.signalListeners.has(listener));
}

export function noteWorkerStarted(): void {
  workers.running++;
  clearTimeout(workers.timer);
}

/** If the process is still alive a while after its last worker has stopped, lets a signal end it, or says that it takes no jobs. */
export function noteWorkerStopped(cause: StopCause | undefined, log: (text: string) => void): void {
  if (cause !== undefined && (workers.cause === undefined || workers.cause === "client.close()")) workers.cause = cause;
  const first = workers.cause;
  if (--workers.running > 0 || first === undefined) return;
  workers.cause = undefined;
  const remedy = "give the worker its own client, or call worker.close() if it should stop";
  const act = () => {
    if (first === "client.close()") log(`${first} has stopped the worker, but the process is still running and takes no jobs; ${remedy}`);
    else process.kill(process.pid, first);
  };
  workers.timer = setTimeout(act, EXIT_MS).unref();
}

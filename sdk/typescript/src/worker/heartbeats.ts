/**
 * Extends all of a worker's leases with one request every third of a lease, and notices when one is lost or its job is cancelled.
 *
 * A lease is counted from when the last answered heartbeat was sent. That is earlier than the server's count, so the worker gives up first.
 */

import { WheelschedError } from "../error.js";
import { BATCH_ITEMS_MAX } from "../generated/limits.js";
import type { HeartbeatResults } from "../generated/models.js";
import { clearTimeout, setTimeout } from "../real-time.js";
import { bodyOf, type ClientOptions, Transport } from "../transport.js";

// The shortest time between heartbeats that carry progress or repeat a failed one.
const SPACING_MS = 500;
const TIMEOUT_MS_MIN = 200;

export type HeartbeatCommand =
  | { type: "add"; tokens: string[]; expiresAtMs: number; isUrgent: boolean; needsConfirmation?: boolean }
  | { type: "remove"; tokens: string[] }
  | { type: "progress"; token: string; json: string };

export type HeartbeatNews = { type: "cancelled" | "confirmed" | "lease-lost"; token: string } | { type: "error"; message: string };

export interface HeartbeatSettings {
  client: ClientOptions;
  leaseMs: number;
}

interface Lease {
  expiresAtMs: number;
  isExtended?: boolean;
  progress?: string | undefined;
  /** Whether the job's handler is waiting for the next successful heartbeat. */
  needsConfirmation?: boolean | undefined;
}

/** Returns monotonic milliseconds on a clock that all threads share. Test runners fake `hrtime`, but not this. */
export function nowMs(): number {
  return process.uptime() * 1000;
}

export class Heartbeats {
  readonly #transport: Transport;
  readonly #leaseMs: number;
  readonly #intervalMs: number;
  readonly #tell: (news: HeartbeatNews) => void;
  readonly #leases = new Map<string, Lease>();
  #lastAtMs = 0;
  #nextAtMs = Number.POSITIVE_INFINITY;
  #timer: NodeJS.Timeout | undefined;
  #isSending = false;

  constructor(settings: HeartbeatSettings, tell: (news: HeartbeatNews) => void) {
    this.#transport = new Transport(settings.client);
    this.#leaseMs = settings.leaseMs;
    this.#intervalMs = settings.leaseMs / 3;
    this.#tell = tell;
  }

  handle(command: HeartbeatCommand): void {
    if (command.type === "add") {
      for (const token of command.tokens) {
        // The lease of a job from a long poll is here already, and may have been extended.
        const lease = this.#leases.get(token) ?? { expiresAtMs: 0 };
        if (!lease.isExtended) lease.expiresAtMs = command.expiresAtMs;
        lease.needsConfirmation = command.needsConfirmation;
        this.#leases.set(token, lease);
      }
      this.#sendBy(nowMs() + (command.isUrgent ? 0 : this.#intervalMs));
    } else if (command.type === "remove") {
      for (const token of command.tokens) this.#leases.delete(token);
    } else {
      const lease = this.#leases.get(command.token);
      if (!lease) return;
      lease.progress = command.json;
      this.#sendBy(this.#lastAtMs + SPACING_MS);
    }
  }

  close(): void {
    this.#leases.clear();
    clearTimeout(this.#timer);
    this.#transport.close();
  }

  /** Makes sure that the next heartbeat is sent no later than `atMs`. */
  #sendBy(atMs: number): void {
    if (atMs >= this.#nextAtMs) return;
    this.#nextAtMs = atMs;
    if (!this.#isSending) this.#setTimer();
  }

  #setTimer(): void {
    clearTimeout(this.#timer);
    if (this.#leases.size === 0) this.#nextAtMs = Number.POSITIVE_INFINITY;
    else this.#timer = setTimeout(() => this.#tick(), Math.max(1, Math.min(this.#nextAtMs, this.#firstExpiryMs()) - nowMs()));
  }

  #firstExpiryMs(): number {
    let first = Number.POSITIVE_INFINITY;
    for (const lease of this.#leases.values()) first = Math.min(first, lease.expiresAtMs);
    return first;
  }

  async #tick(): Promise<void> {
    const atMs = nowMs();
    for (const [token, lease] of this.#leases) if (lease.expiresAtMs <= atMs) this.#lose(token);
    if (this.#nextAtMs <= atMs) {
      this.#isSending = true;
      this.#lastAtMs = atMs;
      this.#nextAtMs = atMs + this.#intervalMs;
      const leases = [...this.#leases];
      const requests = [];
      while (leases.length > 0) requests.push(this.#send(leases.splice(0, BATCH_ITEMS_MAX)));
      if ((await Promise.all(requests)).includes(false)) {
        this.#sendBy(nowMs() + Math.min(Math.max(SPACING_MS, this.#intervalMs / 5), this.#intervalMs / 3));
      }
      this.#isSending = false;
    }
    this.#setTimer();
  }

  /** Sends one request, and returns whether the server decided about every lease in it. */
  async #send(leases: Array<[string, Lease]>): Promise<boolean> {
    const transport = this.#transport;
    const sentAtMs = nowMs();
    const sentProgress = leases.map(([, lease]) => lease.progress);
    const items = leases.map(([token, { progress }]) => `{"token":${JSON.stringify(token)}${progress ? `,"progress":${progress}` : ""}}`);
    // A silent node must leave time to try another one before the first lease runs out.
    const timeoutS = Math.max(TIMEOUT_MS_MIN, Math.min(this.#intervalMs, (this.#firstExpiryMs() - sentAtMs) / 2)) / 1000;
    let results: Array<HeartbeatResults["results"][number] | WheelschedError>;
    try {
      const response = await transport.call("POST", "/v1/attempts:heartbeat", { body: `{"heartbeats":[${items}]}`, retries: 0, timeoutS });
      results = transport.itemsOf(response.url, bodyOf<HeartbeatResults>(response).results, leases.length);
    } catch (error) {
      if (error instanceof WheelschedError && isProgressRejected(error)) for (const [, lease] of leases) lease.progress = undefined;
      if (this.#leases.size > 0) this.#tell({ type: "error", message: (error as Error).message });
      return false;
    }
    let isDecided = true;
    results.forEach((result, index) => {
      const [token, lease] = leases[index] as [string, Lease];
      if (!(result instanceof WheelschedError)) {
        lease.expiresAtMs = Math.max(lease.expiresAtMs, sentAtMs + this.#leaseMs);
        if (lease.progress === sentProgress[index]) lease.progress = undefined;
        lease.isExtended = true;
        if (result.cancelRequested) this.#tell({ type: "cancelled", token });
        if (lease.needsConfirmation) this.#tell({ type: "confirmed", token });
        lease.needsConfirmation = false;
      } else if (result.status === 404 || result.status === 409) {
        this.#lose(token);
      } else {
        isDecided = false;
        if (isProgressRejected(result)) lease.progress = undefined;
      }
    });
    return isDecided;
  }

  #lose(token: string): void {
    if (this.#leases.delete(token)) this.#tell({ type: "lease-lost", token });
  }
}

/** Nothing in a heartbeat except its progress can be invalid or too large, and the lease matters more than the progress. */
function isProgressRejected(error: WheelschedError): boolean {
  return error.status === 400 || error.status === 413;
}

/** Sends single HTTP requests over pooled connections, and tells a request that never left from one whose outcome is unknown. */

import * as http from "node:http";
import * as https from "node:https";
import type { Access, Address } from "./access.js";
import { describeConnectError, openSocketPath } from "./data-dir.js";
import { UnreachableError } from "./errors.js";
import { OutcomeUnknownError } from "./generated/errors.js";
import { clearTimeout, setTimeout } from "./real-time.js";

const IDLE_MS = 15_000;
const CONNECT_MS = 5_000;
// The next three apply only if there is another address to try. A long poll is silent on purpose, so a request that has waited QUIET_MS
// is not given up: the node is probed on another connection, and counts as gone only if that gets no response either.
const CONNECT_MS_WITH_FALLBACK = 2_000;
const QUIET_MS = 3_000;
const PROBE_MS = 4_000;
// The limits for a body. A page of 1,000 jobs with the largest payloads and results needs the second, which applies if it has a length.
const BODY_BYTES_MAX = 256 * 1024 * 1024;
const ANNOUNCED_BODY_BYTES_MAX = 640 * 1024 * 1024;
const SILENCE_CODES = new Set(["ETIMEDOUT", "EHOSTUNREACH", "ENETUNREACH"]);

export interface HttpRequest {
  method: string;
  /** The path and query, already escaped. */
  target: string;
  headers: Record<string, string>;
  body?: string | Uint8Array | undefined;
  timeoutMs: number;
  signal?: AbortSignal | undefined;
}

export interface HttpResponse {
  status: number;
  headers: http.IncomingHttpHeaders;
  body: Buffer;
  /** The base URL of the node that responded. */
  url: string;
}

export class Connections {
  readonly #plain = new http.Agent({ keepAlive: true, timeout: IDLE_MS });
  readonly #tls: https.Agent;
  readonly #hasFallback: boolean;
  readonly #probes = new Map<Address, Promise<boolean>>();

  constructor(access: Access) {
    this.#tls = new https.Agent({ keepAlive: true, timeout: IDLE_MS, ...access.tls });
    this.#hasFallback = access.addresses.length > 1;
  }

  close(): void {
    this.#plain.destroy();
    this.#tls.destroy();
  }

  /** Returns the response, whatever its status. Rejects with `UnreachableError`, `OutcomeUnknownError` or the signal's reason. */
  exchange(address: Address, request: HttpRequest, isProbe = false): Promise<HttpResponse> {
    const { method, target, headers, body, timeoutMs, signal } = request;
    return new Promise((resolve, reject) => {
      signal?.throwIfAborted();
      const local = address.dataDir === undefined ? undefined : openLocal(address.dataDir);
      const outgoing = (address.isTls ? https : http).request({
        agent: address.isTls ? this.#tls : this.#plain,
        host: address.host,
        port: address.port,
        socketPath: local?.path,
        path: address.pathPrefix + target,
        method,
        headers: body === undefined ? headers : { ...headers, "content-length": Buffer.byteLength(body) },
      });
      let isConnected = false;
      let isOver = false;
      let connectTimer: NodeJS.Timeout | undefined;

      const finish = () => {
        if (!isOver) local?.release();
        isOver = true;
        clearTimeout(deadline);
        clearTimeout(connectTimer);
        clearTimeout(quietTimer);
        signal?.removeEventListener("abort", onAbort);
      };
      const abandon = (reason: unknown) => {
        if (isOver) return;
        finish();
        outgoing.destroy();
        reject(reason);
      };
      const onAbort = () => abandon(signal?.reason);
      const fail = (cause: NodeJS.ErrnoException) => {
        const why = cause.message || cause.code;
        abandon(
          isConnected
            ? new OutcomeUnknownError(`${method} ${withoutSearchText(target)} got no response from ${address.url}: ${why}`, { cause })
            : address.dataDir
              ? unreachableIn(address.dataDir, cause)
              : new UnreachableError(`cannot connect to ${address.url}: ${why}`, { cause }),
        );
      };
      const timeOut = (afterMs: number) => fail(Object.assign(new Error(`timed out after ${afterMs / 1000} s`), { code: "ETIMEDOUT" }));
      const onQuiet = async () => {
        if (await this.#isSilent(address)) fail(new Error(`the node did not respond to /livez within ${PROBE_MS / 1000} s either`));
        else if (!isOver) quietTimer?.refresh();
      };

      const deadline = setTimeout(timeOut, timeoutMs, timeoutMs);
      const quietTimer = this.#hasFallback && !isProbe ? setTimeout(onQuiet, QUIET_MS) : undefined;
      signal?.addEventListener("abort", onAbort);
      outgoing.on("error", fail);
      outgoing.on("socket", (socket) => {
        isConnected = outgoing.reusedSocket || !socket.connecting;
        if (isConnected || isOver) return;
        const connectMs = this.#hasFallback && !isProbe ? CONNECT_MS_WITH_FALLBACK : CONNECT_MS;
        connectTimer = setTimeout(timeOut, connectMs, connectMs);
        socket.once(address.isTls ? "secureConnect" : "connect", () => {
          isConnected = true;
          clearTimeout(connectTimer);
        });
      });
      outgoing.on("response", (incoming) => {
        const chunks: Buffer[] = [];
        const isAnnounced = Number(incoming.headers["content-length"]) <= ANNOUNCED_BODY_BYTES_MAX;
        let size = 0;
        incoming.on("data", (chunk: Buffer) => {
          size += chunk.length;
          if (isAnnounced || size <= BODY_BYTES_MAX) return void chunks.push(chunk);
          chunks.length = 0;
          fail(new Error(`the response has more than ${BODY_BYTES_MAX} bytes`));
        });
        incoming.on("error", fail);
        incoming.on("end", () => {
          finish();
          resolve({ status: incoming.statusCode ?? 0, headers: incoming.headers, body: Buffer.concat(chunks), url: address.url });
        });
      });
      outgoing.end(body);
    });
  }

  /** Probes a node. One that refuses the connection is not silent: it may be shutting down, and still answers what it has accepted. */
  #isSilent(address: Address): Promise<boolean> {
    let probe = this.#probes.get(address);
    if (probe === undefined) {
      probe = this.exchange(address, { method: "GET", target: "/livez", headers: {}, timeoutMs: PROBE_MS }, true)
        .then(
          () => false,
          (error) => SILENCE_CODES.has(error.cause?.code),
        )
        .finally(() => this.#probes.delete(address));
      this.#probes.set(address, probe);
    }
    return probe;
  }
}

/** Hides the text of a search in a request's target. It is often personal data, and error messages end up in logs. */
export function withoutSearchText(target: string): string {
  return target.replaceAll(/([?&](?:payload|error)=)[^&]*/g, "$1hidden");
}

function openLocal(dataDir: string): ReturnType<typeof openSocketPath> {
  try {
    return openSocketPath(dataDir);
  } catch (error) {
    throw unreachableIn(dataDir, error as NodeJS.ErrnoException);
  }
}

function unreachableIn(dataDir: string, cause: NodeJS.ErrnoException): UnreachableError {
  return new UnreachableError(describeConnectError(dataDir, cause), { cause });
}

/** A scripted HTTP server on loopback that stands in for a node. */

import { once } from "node:events";
import { createServer, type IncomingHttpHeaders } from "node:http";
import type { AddressInfo } from "node:net";
import type { TestContext } from "node:test";
import timers from "node:timers/promises";
import { Client, type ClientOptions } from "wheelsched";

const sleep = timers.setTimeout; // taken now, because a test may mock the timers

export interface Received {
  method: string;
  path: string;
  headers: IncomingHttpHeaders;
  text: string;
  // biome-ignore lint/suspicious/noExplicitAny: tests look into requests of every shape.
  body: any;
}

/** `drop` closes the connection without a response, and `hang` never responds. */
export type Reply = { status?: number; headers?: Record<string, string>; body: object | string } | "drop" | "hang";

export async function fakeNode(test: TestContext, reply: (request: Received) => Reply | Promise<Reply>) {
  const requests: Received[] = [];
  const server = createServer(async (incoming, outgoing) => {
    let text = "";
    incoming.setEncoding("utf8").on("data", (chunk) => {
      text += chunk;
    });
    await new Promise((resolve) => incoming.on("end", resolve));
    const body = text ? JSON.parse(text) : undefined;
    const request = { method: incoming.method ?? "", path: incoming.url ?? "", headers: incoming.headers, text, body };
    requests.push(request);
    const chosen = await reply(request);
    if (chosen === "drop") incoming.socket.destroy();
    if (typeof chosen === "string") return;
    outgoing.writeHead(chosen.status ?? 200, chosen.headers);
    outgoing.end(typeof chosen.body === "string" ? chosen.body : JSON.stringify(chosen.body));
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  test.after(() => {
    server.close();
    server.closeAllConnections();
  });
  return { url: `http://127.0.0.1:${(server.address() as AddressInfo).port}`, requests };
}

/** Returns a client that starts at the first of its URLs and retries without a delay. */
export function clientOf(test: TestContext, urls: string | string[], options: ClientOptions = {}): Client {
  test.mock.method(Math, "random", () => 0);
  return new Client({ urls, ...options });
}

export function problem(status: number, code: string, more: object = {}) {
  return { status, body: { status, code, detail: `a ${code}`, ...more } };
}

export async function until(holds: () => unknown): Promise<void> {
  const giveUpAtMs = performance.now() + 60_000;
  while (!holds()) {
    if (performance.now() > giveUpAtMs) throw new Error(`still not true: ${holds}`);
    await sleep(5);
  }
}

/** Verifies the signature of an HTTP callback, or signs a request to test a receiver. Signatures follow Standard Webhooks. */

import { createHmac, timingSafeEqual } from "node:crypto";
import { shareErrors } from "./copies.js";
import { parse } from "./json.js";

const SECRET = /^whsec_(?=.)((?:[A-Za-z0-9+/]{4})*(?:[A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=)?)$/;
const TOLERANCE_S = 300;

/** The request could not be verified as coming from wheelsched. Respond with 401 and do not process it. */
export class InvalidSignatureError extends Error {
  override readonly name = "InvalidSignatureError";
}

shareErrors({ InvalidSignatureError });

/** A verified callback. Only `idempotencyKey` and the body are signed. The other fields are undefined if their header is missing. */
export interface Callback<Payload = unknown> {
  /** The same for every attempt of one run. Use it to detect duplicates. */
  readonly idempotencyKey: string;
  readonly body: Buffer;
  /** The body parsed as JSON on each access, or null if it is empty. */
  readonly payload: Payload;
  readonly attempt: number | undefined;
  /** How many attempts may follow this one, so 0 on the last. It is undefined for a job with `retry.forS`. */
  readonly attemptsLeft?: number | undefined;
  readonly fencingToken: number | undefined;
  /** When the attempt times out. */
  readonly deadline: Date | undefined;
}

/** The headers of a Fetch API request, or of a Node.js one. */
export type RequestHeaders = Iterable<[string, string]> | Record<string, string | string[] | undefined>;

export interface VerifyOptions {
  /** How far the request's timestamp may be from the current time, in either direction. The default is 300. */
  toleranceS?: number;
  /** Replaces the current time, in tests. */
  now?: Date;
}

/**
 * Checks a callback's signature and returns its contents. Throws `InvalidSignatureError` if it cannot be verified. Respond to that with 401.
 *
 * Any other error is a mistake in the receiver, such as a missing or malformed secret, or a body that has been parsed. Respond with 503,
 * which makes the job wait.
 *
 * @param body The request body exactly as received, before any parsing.
 * @param secrets This host's signing secret, or several during a rotation. One match is enough.
 */
export function verifyCallback<Payload = unknown>(
  body: Uint8Array | string,
  headers: RequestHeaders,
  secrets: string | readonly string[],
  { toleranceS = TOLERANCE_S, now = new Date() }: VerifyOptions = {},
): Callback<Payload> {
  const keys = keysOf(secrets);
  const bytes = bytesOf(body);
  if (!(toleranceS >= 0)) throw new RangeError(`toleranceS must be 0 or more, not ${toleranceS}`);
  const entries = Symbol.iterator in headers ? [...headers] : Object.entries(headers);
  const found = new Map(entries.map(([name, value]) => [name.toLowerCase(), Array.isArray(value) ? value.join(" ") : value]));
  const required = (name: string) => {
    const value = found.get(name);
    if (value === undefined) throw new InvalidSignatureError(`the ${name} header is missing`);
    return value;
  };
  const id = required("webhook-id");
  const timestamp = required("webhook-timestamp");
  const given = required("webhook-signature").split(" ");

  const atS = wholeNumber(timestamp);
  if (atS === undefined) {
    throw new InvalidSignatureError(`webhook-timestamp ${JSON.stringify(timestamp.slice(0, 40))} is not a whole number of seconds`);
  }
  if (!(Math.abs(now.getTime() / 1000 - atS) <= toleranceS)) {
    throw new InvalidSignatureError(`webhook-timestamp ${timestamp} is more than ${toleranceS} s from now; check this machine's clock`);
  }
  const expected = keys.map((key) => Buffer.from(signature(key, id, timestamp, bytes)));
  const matches = (text: string) => {
    const candidate = Buffer.from(text);
    return expected.some((wanted) => wanted.length === candidate.length && timingSafeEqual(wanted, candidate));
  };
  if (!given.some(matches)) {
    throw new InvalidSignatureError("no signature matches; check that the secret is for this host and that the body is unmodified");
  }
  const deadline = new Date(found.get("wheelsched-deadline") ?? Number.NaN);
  return {
    // The id is the idempotency key with each full stop replaced, and a full stop can occur only in the time after the @.
    idempotencyKey: id.slice(0, id.lastIndexOf("@") + 1) + id.slice(id.lastIndexOf("@") + 1).replaceAll("_", "."),
    body: bytes,
    get payload() {
      return (bytes.length > 0 ? parse(bytes.toString()) : null) as Payload;
    },
    attempt: wholeNumber(found.get("wheelsched-attempt")),
    attemptsLeft: wholeNumber(found.get("wheelsched-attempts-left")),
    fencingToken: wholeNumber(found.get("wheelsched-fencing-token")),
    deadline: Number.isNaN(deadline.getTime()) ? undefined : deadline,
  };
}

/** Returns the headers that sign a request, with one signature for each secret. Use it to test a receiver. */
export function signCallback(
  body: Uint8Array | string,
  options: { idempotencyKey: string; secrets: string | readonly string[]; at?: Date },
): Record<string, string> {
  const id = options.idempotencyKey.replaceAll(".", "_");
  const timestamp = String(Math.floor((options.at ?? new Date()).getTime() / 1000));
  const signatures = keysOf(options.secrets).map((key) => signature(key, id, timestamp, bytesOf(body)));
  return { "webhook-id": id, "webhook-timestamp": timestamp, "webhook-signature": signatures.join(" ") };
}

function signature(key: Buffer, id: string, timestamp: string, body: Buffer): string {
  return `v1,${createHmac("sha256", key).update(`${id}.${timestamp}.`).update(body).digest("base64")}`;
}

function keysOf(secrets: string | readonly string[]): Buffer[] {
  const all = [secrets].flat();
  if (all.length === 0) throw new TypeError("at least one signing secret is required");
  return all.map((secret) => {
    const encoded = SECRET.exec(secret)?.[1];
    // The message omits the text, which may be some other secret.
    if (!encoded) throw new TypeError("invalid signing secret: expected whsec_ followed by base64");
    return Buffer.from(encoded, "base64");
  });
}

function bytesOf(body: Uint8Array | string): Buffer {
  if (typeof body !== "string" && !(body instanceof Uint8Array)) {
    throw new TypeError("the body must be the raw bytes or text of the request, not parsed JSON; in Express, use express.raw()");
  }
  return Buffer.from(body);
}

function wholeNumber(text: string | undefined): number | undefined {
  return text !== undefined && /^\d{1,20}$/.test(text) ? Number(text) : undefined;
}

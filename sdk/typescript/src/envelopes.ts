/**
 * Applies an application's codec to payloads, results and checkpoints.
 *
 * An encoded value is stored as an envelope, the JSON array `["wheelsched.codec", BASE64]`, as in the Python SDK. Any other value is plain.
 */

import { CodecError } from "./errors.js";
import { parse, stringify } from "./json.js";
import { guardResults } from "./lost-results.js";

/** Converts data on its way to and from the server, usually to encrypt it. Both functions must be synchronous. */
export interface Codec {
  /** Converts a value's JSON, or a blob, to what is stored. It may return different bytes each time. */
  encode(data: Buffer): Uint8Array;
  /** Restores what `encode` was given, or throws if it cannot. */
  decode(data: Buffer): Uint8Array;
}

/** The fields of a job, a flow's task or a schedule that decide what is encoded. */
export interface Work {
  payload?: unknown;
  payloadRef?: string | undefined;
  target?: { url?: string; method?: string; body?: string; headers?: object } | undefined;
  tasks?: Record<string, Work> | undefined;
  jobTemplate?: Work;
}

const MARK = "wheelsched.codec";
const NOT_BASE64 = /[^A-Za-z0-9+/=]/;

export function checkCodec(codec: Codec | undefined): Codec | undefined {
  if (codec === undefined || (typeof codec?.encode === "function" && typeof codec.decode === "function")) return codec;
  throw new TypeError("codec must be an object with the functions encode and decode");
}

export function isEnvelope(value: unknown): value is [string, string] {
  return Array.isArray(value) && value[0] === MARK && value.length === 2 && typeof value[1] === "string" && !NOT_BASE64.test(value[1]);
}

/** Returns the envelope of a value. Null stays as it is, because it means that there is no value, and nothing is encoded twice. */
export function seal(codec: Codec | undefined, value: unknown): unknown {
  return !codec || value == null || isEnvelope(value) ? value : envelopeOf(codec, stringify(value));
}

/** Encodes a blob, or a value that is already JSON. */
export function sealBytes<T extends string | Uint8Array>(codec: Codec | undefined, data: T): T | string {
  return !codec || data === "null" || data.length === 0 || envelopeIn(Buffer.from(data)) ? data : JSON.stringify(envelopeOf(codec, data));
}

/** Returns the value in an envelope, and any other value unchanged. Throws `CodecError` if it cannot be decoded. */
export function unseal(codec: Codec | undefined, value: unknown): unknown {
  if (!isEnvelope(value)) return value;
  const data = convert(codec, "decode", Buffer.from(value[1], "base64"));
  try {
    return parse(data.toString());
  } catch {
    throw new CodecError("the codec did not return JSON");
  }
}

export function unsealBytes(codec: Codec | undefined, stored: Buffer): Buffer {
  const envelope = envelopeIn(stored);
  return envelope ? convert(codec, "decode", Buffer.from(envelope[1], "base64")) : stored;
}

function envelopeIn(stored: Buffer): [string, string] | undefined {
  if (!stored.subarray(0, 64).includes(MARK)) return undefined;
  try {
    const value: unknown = JSON.parse(stored.toString());
    return isEnvelope(value) ? value : undefined;
  } catch {
    return undefined;
  }
}

function envelopeOf(codec: Codec, data: string | Uint8Array): [string, string] {
  return [MARK, convert(codec, "encode", Buffer.from(data)).toString("base64")];
}

function convert(codec: Codec | undefined, verb: keyof Codec, data: Buffer): Buffer {
  if (!codec) throw new CodecError("the value is encoded; pass the application's codec to this client");
  let converted: unknown;
  try {
    converted = codec[verb](data);
  } catch (cause) {
    throw new CodecError(`the codec could not ${verb} a value`, cause); // The cause's message may quote the data.
  }
  if (ArrayBuffer.isView(converted)) return Buffer.from(converted.buffer, converted.byteOffset, converted.byteLength);
  if (converted instanceof Promise) converted.catch(() => {});
  throw new CodecError(`the codec's ${verb} function must return bytes, and must not be async`);
}

/** Returns a job or a schedule with its payloads encoded, except for those that a callback sends. */
export function sealWork<T extends object>(codec: Codec | undefined, given: T): T {
  if (!codec) return given;
  const work: Work = { ...given };
  if (!sendsPayload(work)) work.payload = seal(codec, work.payload);
  else if (isEnvelope(work.payload) || work.payloadRef) {
    throw new TypeError(
      "a callback's receiver cannot read an encoded payload or blob; pass a plain payload, or use a client without a codec",
    );
  }
  for (const [name, task] of Object.entries(work.tasks ?? {})) {
    if ((work.payload != null || work.payloadRef) && sendsPayload(task) && task.payload === undefined && !task.payloadRef) {
      const remedy = "give the task a payload of its own, which is stored as plain text";
      throw new TypeError(`task ${JSON.stringify(name)} is a callback, whose receiver cannot read the flow's encrypted payload; ${remedy}`);
    }
  }
  work.tasks &&= Object.fromEntries(Object.entries(work.tasks).map(([name, task]) => [name, sealWork(codec, task)]));
  work.jobTemplate &&= sealWork(codec, work.jobTemplate);
  return work as T;
}

function sendsPayload({ target }: Work): boolean {
  return target?.url != null && target.body == null && target.method !== "GET" && target.method !== "DELETE";
}

/** Decodes a response's jobs and schedules in place. The request has succeeded, so a value that fails throws only when it is read. */
export function unsealResponse<T>(codec: Codec | undefined, response: T): T {
  if (typeof response !== "object" || response === null) return response;
  guardResults(response);
  if (!codec) return response;
  const fields = response as Record<string, unknown>;
  for (const name of ["payload", "result", "checkpoint"]) {
    try {
      if (isEnvelope(Object.getOwnPropertyDescriptor(fields, name)?.value)) fields[name] = unseal(codec, fields[name]);
    } catch (error) {
      failOnRead(fields, name, error);
    }
  }
  for (const inner of [fields.jobTemplate, fields.jobs, fields.schedules, Object.values(fields.tasks ?? {})].flat())
    unsealResponse(codec, inner);
  return response;
}

export function failOnRead(owner: object, name: string, error: unknown): void {
  const get = () => {
    throw error;
  };
  Object.defineProperty(owner, name, { get, enumerable: true });
}

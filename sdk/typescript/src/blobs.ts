/** Blobs: payloads that are kept in object storage because they are too large to store with the job. */

import { warnOfUnsendable } from "./callback-warnings.js";
import { decode, encode } from "./codec.js";
import { sealBytes, unsealBytes } from "./envelopes.js";
import { NotFoundError, PayloadTooLargeError } from "./generated/errors.js";
import { BLOB_BYTES_MAX, PAYLOAD_BYTES_DEFAULT } from "./generated/limits.js";
import type { BlobInfo } from "./generated/models.js";
import { stringify } from "./json.js";
import { segment, type Transport } from "./transport.js";

/** The parts of a request that can hold a payload. */
interface WithPayloads {
  payload?: unknown;
  payloadRef?: string;
  jobTemplate?: WithPayloads;
  tasks?: Record<string, WithPayloads>;
}

/** Uploads and downloads blobs. Available as `client.blobs`. JSON payloads above 64 KiB become blobs without these methods. */
export class Blobs {
  readonly #transport: Transport;

  constructor(transport: Transport) {
    this.#transport = transport;
  }

  /** Uploads 1 byte to 64 MiB in any format, and returns the `payloadRef`. Attach it to a job or schedule within 24 hours. */
  async put(data: Uint8Array | string): Promise<string> {
    return upload(this.#transport, sealBytes(this.#transport.codec, data));
  }

  async get(payloadRef: string, options: { signal?: AbortSignal | undefined } = {}): Promise<Buffer> {
    return unsealBytes(this.#transport.codec, await download(this.#transport, payloadRef, options.signal));
  }
}

/** Returns a blob as it is stored. */
export async function download(transport: Transport, payloadRef: string, signal?: AbortSignal): Promise<Buffer> {
  return (await transport.call("GET", `/v1/blobs/${segment(payloadRef)}`, { timeoutS: transport.longTimeoutS, signal })).body;
}

/** Encodes a job, a schedule or a change to one, after uploading its large payloads as blobs. */
export async function encodeWithBlobs(transport: Transport, body: object): Promise<string> {
  warnOfUnsendable(body);
  const text = encode(body);
  if (Buffer.byteLength(text) <= PAYLOAD_BYTES_DEFAULT) return text;
  const copy = decode<WithPayloads>(text);
  await moveToBlobs(transport, copy);
  return encode(copy);
}

async function moveToBlobs(transport: Transport, part: WithPayloads): Promise<void> {
  const payload = stringify(part.payload ?? null);
  if (Buffer.byteLength(payload) > PAYLOAD_BYTES_DEFAULT && part.payloadRef === undefined) {
    try {
      // By content, so that a create which is repeated with its idempotency key still counts as the same one.
      part.payloadRef = await upload(transport, payload, { byContent: true });
      part.payload = undefined;
    } catch (error) {
      // A cluster without blobs may have a higher payload limit. If not, it will say that the payload is too large.
      if (!(error instanceof NotFoundError)) throw error;
    }
  }
  for (const inner of [part.jobTemplate, ...Object.values(part.tasks ?? {})]) {
    if (inner) await moveToBlobs(transport, inner);
  }
}

async function upload(transport: Transport, body: Uint8Array | string, query?: object): Promise<string> {
  const size = Buffer.byteLength(body);
  if (size > BLOB_BYTES_MAX) {
    throw new PayloadTooLargeError(`the payload has ${size} bytes and the limit is ${BLOB_BYTES_MAX}; store it elsewhere and send its URL`);
  }
  const headers = { "content-type": "application/octet-stream" };
  const send = () => transport.json<BlobInfo>("POST", "/v1/blobs", { query, body, headers, timeoutS: transport.longTimeoutS });
  return (await transport.uploads.run(send)).payloadRef;
}

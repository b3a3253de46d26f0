/** Blobs: payloads that are kept in object storage because they are too large to store with the job. */

import { decode, encode } from "./codec.js";
import { sealBytes, unsealBytes, type Work } from "./envelopes.js";
import { PayloadTooLargeError } from "./generated/errors.js";
import { BLOB_BYTES_MAX, PAYLOAD_BYTES_DEFAULT } from "./generated/limits.js";
import type { BlobInfo } from "./generated/models.js";
import { stringify } from "./json.js";
import { performance } from "./real-time.js";
import { segment, type Transport } from "./transport.js";

const JSON_TYPE = "application/json";
const MEDIA_TYPE = /^(?=.{1,150}$)[\w!#$&^.+-]+\/[\w!#$&^.+-]+( *;[ -~]*)?$/;

/** Uploads and downloads blobs. Available as `client.blobs`. JSON payloads above 64 KiB become blobs without these methods. */
export class Blobs {
  readonly #transport: Transport;

  constructor(transport: Transport) {
    this.#transport = transport;
  }

  /**
   * Uploads 1 byte to 64 MiB in any format, and returns the `payloadRef`. Attach it to a job or schedule within 24 hours.
   *
   * A callback sends the blob with `mediaType` as its `Content-Type`.
   */
  async put(data: Uint8Array | string, options: { mediaType?: string | undefined } = {}): Promise<string> {
    const { mediaType = "application/octet-stream" } = options;
    if (!MEDIA_TYPE.test(mediaType)) throw new TypeError("mediaType must be like image/png, with at most 150 characters");
    return upload(this.#transport, sealBytes(this.#transport.codec, data), mediaType);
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
  const text = encode(body);
  if (Buffer.byteLength(text) <= PAYLOAD_BYTES_DEFAULT) return text;
  const copy = decode<Work>(text);
  await moveToBlobs(transport, copy);
  return encode(copy);
}

async function moveToBlobs(transport: Transport, part: Work): Promise<void> {
  const payload = stringify(part.payload ?? null);
  if (Buffer.byteLength(payload) > PAYLOAD_BYTES_DEFAULT && part.payloadRef === undefined) {
    // By content, so that a create which is repeated with its idempotency key still counts as the same one.
    part.payloadRef = await upload(transport, payload, JSON_TYPE, { byContent: true });
    part.payload = undefined;
  }
  for (const inner of [part.jobTemplate, ...Object.values(part.tasks ?? {})]) {
    if (inner) await moveToBlobs(transport, inner);
  }
}

async function upload(transport: Transport, body: Uint8Array | string, mediaType: string, query?: object): Promise<string> {
  const size = Buffer.byteLength(body);
  if (size > BLOB_BYTES_MAX) {
    throw new PayloadTooLargeError(`the payload has ${size} bytes and the limit is ${BLOB_BYTES_MAX}; store it elsewhere and send its URL`);
  }
  const headers = { "content-type": mediaType };
  const calledAtMs = performance.now();
  return transport.uploads.run(async () => {
    const deadline = transport.newDeadline(calledAtMs);
    const options = { query, body, headers, timeoutS: transport.longTimeoutS, deadline, isUpload: true };
    const { payloadRef } = await transport.json<BlobInfo>("POST", "/v1/blobs", options);
    deadline.onStored();
    return payloadRef;
  });
}

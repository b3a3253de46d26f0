/** The lines of one attempt's log that the node does not have yet. Like a node, it keeps only the first and the last ones. */

import { LOG_BYTES_MAX, LOG_LINE_OVERHEAD_BYTES, LOG_MESSAGE_BYTES_MAX } from "../generated/limits.js";
import type { LogLine } from "../generated/models.js";

export type LogLevel = NonNullable<LogLine["level"]>;

const LEVELS: readonly string[] = ["debug", "info", "warning", "error", "critical"] satisfies LogLevel[];
const CUT = " […] ";
// A character that is cut in two becomes up to three replacement characters, of three bytes each.
const CUT_HALF_BYTES = LOG_MESSAGE_BYTES_MAX / 2 - 16;

interface Line {
  readonly number: number;
  readonly atMs: number;
  readonly level: LogLevel;
  readonly message: Buffer;
}

export function checkLevel(level: string): void {
  if (!LEVELS.includes(level)) throw new RangeError(`unknown level ${JSON.stringify(level)}; expected one of ${LEVELS.join(", ")}`);
}

export class JobLog {
  #head: Line[] = [];
  #tail: Line[] = [];
  #sizeBytes = 0;
  #lineCount = 0;

  add(level: LogLevel, message: string): void {
    this.#keep({ number: ++this.#lineCount, atMs: Date.now(), level, message: fitted(message) });
  }

  /** Returns the JSON of a request's `log` field and a function to call once it has arrived, or `undefined` if there are no new lines. */
  unsent(): { json: string; markSent(): void } | undefined {
    const lines = [...this.#head, ...this.#tail];
    const lastNumber = this.#lineCount;
    if (lines.length === 0) return undefined;
    const items = lines.map(({ number, atMs, level, message }) => ({ number, at: new Date(atMs), level, message: message.toString() }));
    return { json: JSON.stringify(items), markSent: () => this.#dropThrough(lastNumber) };
  }

  #dropThrough(lastNumber: number): void {
    const left = [...this.#head, ...this.#tail].filter((line) => line.number > lastNumber);
    this.#head = [];
    this.#tail = [];
    this.#sizeBytes = 0;
    for (const line of left) this.#keep(line);
  }

  #keep(line: Line): void {
    this.#sizeBytes += sizeOf(line);
    (this.#tail.length === 0 && this.#sizeBytes <= LOG_BYTES_MAX / 2 ? this.#head : this.#tail).push(line);
    while (this.#sizeBytes > LOG_BYTES_MAX) this.#sizeBytes -= sizeOf(this.#tail.shift() as Line);
  }
}

function sizeOf(line: Line): number {
  return LOG_LINE_OVERHEAD_BYTES + line.message.length;
}

/** Returns a message as UTF-8 of at most 8 KiB, without its middle if necessary. A slice of a string would keep the whole alive. */
function fitted(message: string): Buffer {
  const most = LOG_MESSAGE_BYTES_MAX;
  const bytes = Buffer.from(message.length > 2 * most ? message.slice(0, most) + message.slice(-most) : message);
  if (bytes.length <= most) return bytes;
  return Buffer.from(bytes.subarray(0, CUT_HALF_BYTES).toString() + CUT + bytes.subarray(-CUT_HALF_BYTES).toString());
}

/** What a worker with a codec reports of an error: its type and frames. A node stores errors as plain text, and messages quote data. */

import { ERROR_BYTES_MAX } from "../generated/limits.js";
import { isError, type Outcome, typeOf } from "./outcomes.js";

const WITHHELD = "the message is only in the worker's log, because the application has a codec";
const OWN_TYPES = ["CheckpointNotSaved", "ResultRefused", "TimedOut", "worker_lost"];
const CAUSES_MAX = 3;
// The rest is for the type and the message.
const FRAMES_BYTES_MAX = ERROR_BYTES_MAX - 1_200;

/** Returns an outcome whose error has none of the job's data. `thrown` is what the handler threw, if anything. */
export function concealed(outcome: Outcome, thrown: unknown): Outcome {
  if (outcome.kind === "succeeded" && outcome.resultRefused === undefined) return outcome;
  const completion = JSON.parse(outcome.json);
  if (!completion.error || JSON.stringify(completion.error) === '{"type":"Snooze"}') return outcome;
  const error = { type: "Error", message: WITHHELD, traceback: "" };
  try {
    if (isError(thrown)) Object.assign(error, { type: typeOf(thrown), traceback: framesOf(thrown) });
  } catch {
    // An error's properties can be getters that throw.
  }
  if (OWN_TYPES.includes(completion.error.type)) error.type = completion.error.type;
  const { length } = error.traceback;
  while (Buffer.byteLength(JSON.stringify(error.traceback)) > FRAMES_BYTES_MAX) {
    error.traceback = error.traceback.slice(0, Math.max(0, error.traceback.lastIndexOf("\n")));
  }
  if (error.traceback.length < length) error.traceback += "\n…";
  return { ...outcome, json: JSON.stringify({ ...completion, error }) };
}

/** Returns the types and frames of an error and of its causes. */
function framesOf(error: Error, depth = CAUSES_MAX): string {
  const lines = [typeOf(error), ...frameLines(error)];
  if (depth > 0 && isError(error.cause)) lines.push(`Caused by: ${framesOf(error.cause, depth - 1)}`);
  return lines.join("\n");
}

/** A stack begins with the message, whose lines may look like frames. If that has been changed since, nothing tells them apart. */
function frameLines({ stack = "", message }: Error): string[] {
  const header = stack.indexOf(message);
  if (header < 0 || stack.slice(0, header).includes("\n")) return [];
  const [rest, ...lines] = stack.slice(header + message.length).split("\n");
  if (message && rest) return [];
  const end = lines.findIndex((line) => !line.startsWith("    at "));
  return end < 0 ? lines : lines.slice(0, end);
}

/** Chooses an attempt's outcome, from how its handler ended and what the worker itself has done. See sdk/attempt_outcomes.toml. */

import type { Codec } from "../envelopes.js";
import type { Attempt, Ending } from "./attempt.js";
import { concealed } from "./concealed-errors.js";
import { FatalError, failed, isDeliberate, notSaved, type Outcome, Snooze, StoppedError, succeeded, workerLost } from "./outcomes.js";

export type Decision =
  | { type: "abandon" | "forget" | "release" }
  /** A snooze that uses no attempt. `outcome` is reported if the job cannot be released. */
  | { type: "postpone"; outcome: Outcome; afterS: number }
  | { type: "report"; outcome: Outcome; result?: unknown }
  | { type: "fail"; outcome: Outcome; error: unknown };

export function chooseOutcome(attempt: Attempt, ending: Ending, codec?: Codec): Decision {
  const decision = decide(attempt, ending, codec);
  if (!codec || !("outcome" in decision)) return decision;
  return { ...decision, outcome: concealed(decision.outcome, ending.type === "threw" ? ending.error : undefined) };
}

function decide(attempt: Attempt, ending: Ending, codec?: Codec): Decision {
  const { token, isAcknowledged, hasSkippedStep } = attempt;
  if (ending.type === "abandoned") return { type: "abandon" };
  if (attempt.stopReason === "lease-lost") return { type: "forget" };
  // The work is done, even if the handler was asked to stop. But one that has seen a timeout or a shutdown has not finished.
  if (ending.type === "returned" && !hasSkippedStep && !attempt.knowsOfStop) {
    return { type: "report", outcome: succeeded(token, ending.result, codec), result: ending.result };
  }
  const reason = attempt.stopReason;
  const error = ending.type === "threw" ? ending.error : new StoppedError(reason ?? "shutdown");
  const outcome = failed(token, error, reason);
  if (reason === "cancelled") return { type: "report", outcome };
  if (error instanceof FatalError) return { type: "fail", outcome, error };

  const isPostponed = error instanceof Snooze && !error.count;
  if (isAcknowledged && reason === "timeout" && !isPostponed) {
    return { type: "fail", outcome: workerLost(token, new StoppedError(reason)), error };
  }
  // A signal for the worker can also reach the handler's programs.
  if (isAcknowledged && reason === undefined && attempt.isWorkerClosing && !isDeliberate(error)) {
    return { type: "fail", outcome: workerLost(token, error), error };
  }
  const [step] = attempt.checkpoints?.unsavedSteps ?? [];
  if (step !== undefined) {
    return { type: "fail", outcome: notSaved(token, error, `the result of step ${JSON.stringify(step.slice(0, 100))}`), error };
  }
  // A shutdown uses no attempt. The server makes an acknowledged attempt's job DEAD instead of releasing it, so there a choice stands.
  if (reason === "shutdown" && !isPostponed && !(isAcknowledged && isDeliberate(error))) return { type: "release" };
  if (error instanceof Snooze) return isPostponed ? { type: "postpone", outcome, afterS: error.afterS } : { type: "report", outcome };
  const isUnsaved = isAcknowledged && attempt.checkpoints?.hasUnsavedState;
  return { type: "fail", outcome: isUnsaved ? notSaved(token, error, "the checkpoint") : outcome, error };
}

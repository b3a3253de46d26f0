/** Shows the warnings of stored schedules. A program may store thousands, so each kind is shown once in a process, as in Python. */

import { withSdkNames } from "./codec.js";
import type { Schedule } from "./generated/models.js";
import { warnOnce } from "./warnings.js";

const KINDS_MAX = 64;
// This one is advice that applies to most schedules.
const ON_THE_HOUR = "most schedules run at minute 0";

const kindsShown = new Set<string>();

export function showWarnings(schedule: Schedule): Schedule {
  for (const warning of schedule.warnings ?? []) {
    const kind = kindOf(warning);
    if (warning.startsWith(ON_THE_HOUR) || kindsShown.has(kind) || kindsShown.size >= KINDS_MAX) continue;
    kindsShown.add(kind);
    warnOnce(`schedule ${schedule.name}: ${withSdkNames(warning)} (not repeated for other schedules)`);
  }
  return schedule;
}

/** Returns the last four words that are not numbers or time zones. The node keeps a schedule's own values out of those. */
function kindOf(warning: string): string {
  return warning
    .split(" ")
    .filter((word) => !/[0-9/]/.test(word))
    .slice(-4)
    .join(" ");
}

"""Compute when a schedule runs, from a cron expression and time zone or from an interval.

The functions are pure: they use no clock, randomness or `await`. They are kept out of the state machine only because nodes may have
different time zone data, so the leader computes each instant and puts it in the command. `ScheduleTiming` combines everything about one
schedule in a single value.

The rules are published in `tests/vectors/README.md`. Two may surprise. Whether a field counts as unrestricted depends only on whether its
first character is `*`. And an expression is either *interval*, following elapsed time through a DST change, or *fixed-time*, running once
for each matching local time, even one that occurs twice or is skipped.

Guarantees:
- `never_back`: `next_after(t) > t`.
- `none_skipped`, `none_invented`: searching forwards, searching backwards and counting give exactly the instants that the rules define,
from any starting point.
- `same_everywhere`: a result depends only on the arguments and the version of the zone data, never on the machine's zone files.
- Finding a run that occurs once in forty years takes under a millisecond, and so does counting a decade of runs.

`docs/contributing/decisions/0008-cron-of-our-own.md` explains why croniter is not used. A zone is stored as sorted tuples of
transitions and offsets that cover one 400-year Gregorian cycle, which is a whole number of weeks. Later instants are shifted back by whole
cycles, so there is no last year.

Read `fire_times.py` first, then `run_counts.py` and `local_time_matching.py`. `expression.py` and `fields.py` have the grammar,
`dialect_translation.py` other dialects, `zones.py` and `tzif.py` the zone data, and `intervals.py` intervals. `importers/` converts other
schedulers' schedules.
"""

from wheelsched.cron.dialect_translation import CronTranslation, translate
from wheelsched.cron.expression import CronExpression, DstPolicy, parse
from wheelsched.cron.fire_times import LIST_MAX, between, last_before, last_few, next_after, nominal_reading, upcoming
from wheelsched.cron.intervals import count_every, last_every, next_every
from wheelsched.cron.run_counts import count_between
from wheelsched.cron.schedule_warnings import warnings
from wheelsched.cron.timing import ScheduleTiming, jitter_of
from wheelsched.cron.zones import TimeZoneOffsets, UtcOffsetTransition, ZoneData, changed_zones

__all__ = [
    "LIST_MAX",
    "CronExpression",
    "CronTranslation",
    "DstPolicy",
    "ScheduleTiming",
    "TimeZoneOffsets",
    "UtcOffsetTransition",
    "ZoneData",
    "between",
    "changed_zones",
    "count_between",
    "count_every",
    "jitter_of",
    "last_before",
    "last_every",
    "last_few",
    "next_after",
    "next_every",
    "nominal_reading",
    "parse",
    "translate",
    "upcoming",
    "warnings",
]

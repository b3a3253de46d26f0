"""The names of the worker protocol's rules, as docs/reference/worker-protocol.md defines them."""

from __future__ import annotations

from enum import StrEnum


class Rule(StrEnum):
    VALID_REQUESTS = "valid-requests"
    IGNORE_UNKNOWN_FIELDS = "ignore-unknown-fields"
    KEEP_CLAIMING = "keep-claiming"
    FETCH_BLOBS = "fetch-blobs"
    EXACT_INTEGERS = "exact-integers"
    CONFIRM_OLD_CLAIMS = "confirm-old-claims"
    SEND_HEARTBEATS = "send-heartbeats"
    RETRY_HEARTBEATS = "retry-heartbeats"
    STOP_ON_STALE_LEASE = "stop-on-stale-lease"
    STOP_ON_EXPIRY = "stop-on-expiry"
    STOP_ON_CANCEL = "stop-on-cancel"
    STOP_ON_TIMEOUT = "stop-on-timeout"
    REPORT_SUCCESS = "report-success"
    REPORT_FAILURE = "report-failure"
    RETRY_COMPLETIONS = "retry-completions"
    DROP_OVERSIZED_RESULTS = "drop-oversized-results"
    ACKNOWLEDGE_FIRST = "acknowledge-first"
    NO_RETRY_AFTER_ACKNOWLEDGING = "no-retry-after-acknowledging"
    SAVE_CHECKPOINTS = "save-checkpoints"
    SEND_LOGS = "send-logs"
    KEEP_LEASE_UNTIL_END = "keep-lease-until-end"
    REPORT_STOPS = "report-stops"
    ISOLATE_HANDLERS = "isolate-handlers"
    TIME_OUT_REQUESTS = "time-out-requests"
    RESPECT_RETRY_AFTER = "respect-retry-after"
    FAIL_OVER = "fail-over"
    DRAIN_ON_SHUTDOWN = "drain-on-shutdown"
    ABANDON_CLAIMS = "abandon-claims"
    RELEASE_ON_SHUTDOWN = "release-on-shutdown"
    IGNORE_REPEATED_SIGNAL = "ignore-repeated-signal"


class RuleBroken(Exception):
    """The worker broke `rule`. `observed` says what the suite saw."""

    def __init__(self, rule: Rule, observed: str) -> None:
        super().__init__(f"rule {rule}: {observed}")
        self.rule = rule
        self.observed = observed


def require(condition: object, rule: Rule, observed: str) -> None:
    """Raise `RuleBroken` unless `condition` is true."""
    if not condition:
        raise RuleBroken(rule, observed)

"""Asks the nodes for current problems and for failures. Whatever cannot be read becomes a problem itself."""

from __future__ import annotations

import re
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final
from urllib.parse import urlsplit

from wheelsched.cli.check.failures import FailureScan
from wheelsched.cli.check.findings import (
    AT_QUOTA,
    CALLBACK_FAILING,
    NOT_CHECKED,
    OVERDUE,
    RETRYING,
    SINK_BEHIND,
    TOKEN_EXPIRES,
    UNAVAILABLE,
    CheckFindings,
    EventLoss,
    MemberSummary,
    ProblemKey,
)
from wheelsched.cli.check.news import CheckState, doubtful_problems
from wheelsched.cli.check.overdue import OverdueSearch, busy_codes, count_jobs, format_age, patience_ms
from wheelsched.cli.check.tenant_api import Document, TenantApi
from wheelsched.cli.shared.errors import CommandFailed
from wheelsched.cli.shared.node_client import NodeConnection
from wheelsched.core.errors import NotFound, OutcomeUnknown, Unauthenticated, Unavailable, WheelschedError
from wheelsched.core.full_quota import describe_full_quota
from wheelsched.core.instants import parse_instant
from wheelsched.core.problem_kind import CheckReports
from wheelsched.core.problems import problem_kind
from wheelsched.core.schemas.callbacks import NO_TOKEN

_POLL_S: Final = 3.0
# One problem can follow another, as in a rolling restart. A check waits for at most this many periods of `--confirm`.
_CONFIRM_PERIODS_MAX: Final = 3
_OVERVIEW_PROBLEMS_MAX: Final = 50
_TOKEN_WARNING_MS: Final = 7 * 86_400_000
# A token with a shorter life is renewed by a program, and would fail the check for much of the time.
_TOKEN_LIFETIME_S_MIN: Final = 28 * 86_400
_REJECTED_TOKEN: Final = "the token was rejected, or none was given; pass a valid one with --token-file or WHEELSCHED_TOKEN_FILE"
_OUTAGE_ERRORS: Final = (CommandFailed, Unavailable, OutcomeUnknown)


@dataclass(frozen=True, slots=True)
class CheckSelection:
    queues: tuple[str, ...]
    all_tenants: bool
    ignored: frozenset[str]
    since_ms: int
    overdue_ms: int = 0  # 0 turns the rule off


def read_findings(remote: NodeConnection, selection: CheckSelection, state: CheckState, confirm_s: float) -> CheckFindings:
    """Read the problems, again and again until each doubtful one has cleared or lasted for `confirm_s`. Then read the failures."""
    until_s = time.monotonic() + _CONFIRM_PERIODS_MAX * confirm_s
    first_seen_s: dict[ProblemKey, float] = {}

    def unconfirmed(found: CheckFindings) -> list[ProblemKey]:
        now_s = time.monotonic()
        return [key for key in doubtful_problems(state, found) if now_s - first_seen_s.setdefault(key, now_s) < confirm_s]

    while True:
        reader = _ClusterReader(remote, selection)
        reader.read_problems()
        found, is_last = reader.found, time.monotonic() >= until_s
        if is_last or not unconfirmed(found):
            reader.read_failures(state)
            if is_last or not unconfirmed(found):
                break
        first_seen_s = {key: at_s for key, at_s in first_seen_s.items() if key in found.problems}
        time.sleep(min(_POLL_S, confirm_s))
    for key in unconfirmed(found):
        if key.code != UNAVAILABLE:
            del found.problems[key]
    return found


class _ClusterReader:
    """Reads everything once. A *scope* is a tenant with one queue's name, or with an empty name for all of its queues."""

    def __init__(self, remote: NodeConnection, selection: CheckSelection) -> None:
        self._remote, self._selection = remote, selection
        self._scopes: dict[tuple[str, str], set[str]] = {}  # with their paused queues
        self._patience_ms: dict[str, dict[str, int]] = {}  # by tenant and queue
        self._long_runs: dict[str, list[Document]] = {}  # by tenant
        self.found = CheckFindings(now_ms=time.time_ns() // 1_000_000)

    def read_problems(self) -> None:
        cluster, selection = TenantApi(self._remote), self._selection
        with self._noting_outage(), self._noting_rejection():
            caller = self._read_caller(cluster)
            is_restricted = caller["queues"] is not None
            tenants = [self._remote.tenant or caller["tenant"] or "default"]
            if selection.overdue_ms:
                self._note_token_expiry(caller)
            if not is_restricted:
                self._read_overview(tenants[0])
                if selection.overdue_ms and not selection.all_tenants and AT_QUOTA not in selection.ignored:
                    with self._noting_rejection(tenants[0]):
                        self._read_quota(TenantApi(self._remote, tenants[0]))
            if caller["auth"] == "none" or (caller["tenant"] is None and not is_restricted):
                with self._noting_rejection():
                    self._read_warnings(cluster.get("/v1/cluster"))
            if selection.all_tenants:
                tenants = [tenant["name"] for page in cluster.pages("/v1/tenants") for tenant in page["tenants"]]
            for tenant in tenants:
                for name in selection.queues or [""]:
                    with self._noting_rejection(tenant, name):
                        self._read_queues(TenantApi(self._remote, tenant), name, is_restricted)
                if not (is_restricted or selection.queues):
                    with self._noting_rejection(tenant):
                        self._read_targets(TenantApi(self._remote, tenant))
                        if selection.overdue_ms and SINK_BEHIND not in selection.ignored:
                            self._read_sinks(TenantApi(self._remote, tenant))
            self.found.sources.add("check")

    def read_failures(self, state: CheckState) -> None:
        found, selection = self.found, self._selection
        if found.has_problem(UNAVAILABLE):
            return
        with self._noting_outage():
            for (tenant, queue), paused in self._scopes.items():
                with self._noting_rejection(tenant, queue):
                    scope = f"{tenant}/{queue}"
                    api, patience = TenantApi(self._remote, tenant), self._patience_ms.get(tenant)
                    runs = [run for run in self._long_runs.get(tenant, ()) if queue in ("", run["queue"])]
                    scan = FailureScan(
                        api, queue, found.now_ms, ignored=selection.ignored, paused=paused, patience_ms=patience, long_runs=runs
                    )
                    found.positions[scope] = scan.run(state.position(scope, found.now_ms, selection.since_ms))
                    found.failures |= scan.tallies
                    if scan.is_cut_short:
                        detail = "the period has too many jobs, so its oldest failures were not counted; check more often"
                        found.problems[ProblemKey("check", NOT_CHECKED, tenant, queue)] = detail

    def _read_caller(self, cluster: TenantApi) -> Document:
        try:
            caller = cluster.get("/v1/session")
        finally:
            self.found.now_ms = self._remote.node_time_ms or self.found.now_ms
        if not isinstance(caller, dict) or "auth" not in caller:
            raise CommandFailed(f"{self._remote.url} is not a wheelsched node; check --url")
        return caller

    def _note_token_expiry(self, caller: Document) -> None:
        if caller.get("lifetime_s", 0) < _TOKEN_LIFETIME_S_MIN:  # It is absent if the token never expires.
            return
        if (expires_at := caller["expires_at"]) and parse_instant(expires_at) - self.found.now_ms <= _TOKEN_WARNING_MS:
            detail = f"the check's token {caller['name']} expires at {expires_at[:19]}Z; replace it with `wheelsched tokens rotate`"
            self._note(ProblemKey("check", TOKEN_EXPIRES), detail)

    def _read_quota(self, api: TenantApi) -> None:
        """Note whether the tenant's quota is full. Only the overview of all tenants has that problem."""
        source, tenant = f"quota of {api.tenant}", api.get(f"/v1/tenants/{api.tenant}")
        usage, settings = tenant["usage"], tenant["settings"]
        if detail := describe_full_quota(
            pending=usage["pending"],
            max_pending=settings["max_pending"] or 0,
            stored_bytes=usage.get("stored_bytes", 0),
            max_stored_bytes=settings.get("max_stored_bytes") or 0,
        ):
            self._note(ProblemKey(source, AT_QUOTA, api.tenant), detail)
        self.found.sources.add(source)

    def _read_overview(self, own_tenant: str) -> None:
        selection = self._selection
        problems = TenantApi(self._remote).get("/v1/overview", all_tenants=selection.all_tenants and "true")["trouble"]
        for problem in problems:
            code, queue, detail = problem["code"], problem["queue"], problem["detail"]
            if not queue:
                subject = detail if code == "node-down" else ""  # Only this sentence tells the nodes apart.
                self._note(ProblemKey("overview", code, problem.get("tenant", ""), subject=subject), detail)
            elif queue in selection.queues or not selection.queues:
                self._note(self._queue_key(code, problem.get("tenant", own_tenant), queue), detail)
        if len(problems) < _OVERVIEW_PROBLEMS_MAX:
            self.found.sources.add("overview")

    def _read_warnings(self, cluster: Document) -> None:
        found = self.found
        found.members = _summarise_members(cluster)
        # The overview has some of these too, but with only one node's view, and without a runbook.
        codes = {"node-down", *(risk["code"] for risk in cluster["risks"])}
        found.problems = {key: detail for key, detail in found.problems.items() if key.tenant or key.code not in codes}
        for risk in cluster["risks"]:
            subject = " ".join(filter(None, (risk.get("node"), risk.get("subject"))))
            self._note(ProblemKey("risks", risk["code"], subject=subject), f"{risk['detail']} (see {risk['runbook']})")
        found.sources.add("risks")

    def _read_queues(self, api: TenantApi, name: str, is_restricted: bool) -> None:
        """Read the queues' own lists of problems, because the overview is limited in length and needs an unrestricted token."""
        queues = [api.get(f"/v1/queues/{name}")] if name else [queue for page in api.pages("/v1/queues") for queue in page["queues"]]
        for queue in queues:
            detail = f"queued jobs: {count_jobs(queue, 'QUEUED'):,}"
            if queue["oldest_ready_age_s"]:
                detail += f"; the oldest has waited for {queue['oldest_ready_age_s']:,.0f} s"
            if "failing_target" in queue:
                detail += f"; callbacks to {queue['failing_target']} are failing"
            for code in queue["trouble"]:
                if code == "held" and not is_restricted:
                    continue  # The overview has reported it once, for all queues.
                if (key := self._queue_key(code, api.tenant, queue["name"])) not in self.found.problems:
                    self._note(key, detail)
            if queue.get("is_loading") or (count_jobs(queue, "QUEUED") and queue["oldest_ready_age_s"] is None):
                self.found.unmeasured_queues.add((api.tenant, queue["name"]))
        if self._selection.overdue_ms:
            source = f"oldest jobs of {api.tenant}/{name}"
            for queue in queues:
                self._read_overdue(api, queue, source)
            self.found.sources.add(source)
        self.found.sources.add(f"{api.tenant}/{name}")
        paused = {queue["name"] for queue in queues if queue["paused"]}
        for scope in [queue["name"] for queue in queues] if is_restricted else [name]:
            self._scopes[api.tenant, scope] = paused

    def _read_overdue(self, api: TenantApi, queue: Document, source: str) -> None:
        """Replace the reasons why a queue's jobs wait with whether they have waited for too long."""
        found, name, overdue_ms = self.found, queue["name"], self._selection.overdue_ms
        self._patience_ms.setdefault(api.tenant, {})[name] = patience_ms(queue, overdue_ms)
        for code in busy_codes(queue):
            if found.problems.pop(key := self._queue_key(code, api.tenant, name), None):
                found.undecided.add(key)
        overdue, retrying = (ProblemKey(source, code, api.tenant, name) for code in (OVERDUE, RETRYING))
        has_timed_pause = queue["pause"] and "until" in queue["pause"]
        if has_timed_pause or self._queue_key("no-worker", api.tenant, name) in found.problems:
            found.undecided.update((overdue, retrying))
            return
        search = OverdueSearch(api, queue, found.now_ms, overdue_ms, self._selection.ignored)
        self._long_runs.setdefault(api.tenant, []).extend(search.list_long_runs())
        if detail := search.describe_waiting():
            self._note(overdue, detail)
        elif queue.get("is_loading"):
            found.undecided.add(overdue)
        if detail := search.describe_failing():
            self._note(retrying, detail)
        elif search.is_retry_running:
            found.undecided.add(retrying)

    def _read_sinks(self, api: TenantApi) -> None:
        source = f"sinks of {api.tenant}"
        for sink in (sink for page in api.pages("/v1/sinks") for sink in page["sinks"]):
            name, lag_ms, missed_until = sink["name"], int(sink["lag_s"] * 1000), sink["missed_until"]
            key = ProblemKey(source, SINK_BEHIND, api.tenant, subject=name)
            loss = f"has lost events up to {missed_until[:19]}Z, which expired before they were delivered" if missed_until else ""
            if lag_ms >= self._selection.overdue_ms:
                self._note(key, f"sink {name} is {format_age(lag_ms)} behind" + (loss and f", and {loss}"))
            elif loss:
                self.found.losses[key] = EventLoss(parse_instant(missed_until), f"sink {name} {loss}")
        self.found.sources.add(source)

    def _read_targets(self, api: TenantApi) -> None:
        """Note the hosts that hold back callbacks. Only the overview of all tenants has that problem, and it does not give the cause."""
        in_overview = self.found.problems.pop(ProblemKey("overview", CALLBACK_FAILING, api.tenant), None)
        if in_overview or not self._selection.all_tenants:
            for target in (target for page in api.pages("/v1/targets") for target in page["targets"]):
                name, waiting, error = target["target"], target["waiting"] + target["in_flight"], target["last_error"] or ""
                host = urlsplit(name)
                if target["state"] != "closed" and waiting and self._selection.ignored.isdisjoint((host.netloc, host.hostname)):
                    # Any other error may quote a receiver's response.
                    cause = error if error.startswith(NO_TOKEN) else f"its circuit breaker is {target['state']}"
                    key = ProblemKey(f"targets of {api.tenant}", CALLBACK_FAILING, api.tenant, subject=name)
                    self._note(key, f"callbacks waiting for {name}: {waiting:,}; {cause}")
        elif "overview" not in self.found.sources:
            return
        self.found.sources.add(f"targets of {api.tenant}")

    def _queue_key(self, code: str, tenant: str, queue: str) -> ProblemKey:
        return ProblemKey(f"{tenant}/{queue if self._selection.queues else ''}", code, tenant, queue)

    def _note(self, key: ProblemKey, detail: str) -> None:
        self.found.listed_codes.add(key.code)
        if problem_kind(key.code).check is not CheckReports.NEVER and key.code not in self._selection.ignored:
            earlier = self.found.problems.get(key)
            self.found.problems[key] = f"{earlier}; {detail}" if earlier else detail

    @contextmanager
    def _noting_outage(self) -> Iterator[None]:
        """End the block at an error that every further request would get too."""
        try:
            yield
        except Unauthenticated:
            self.found.problems[ProblemKey("check", NOT_CHECKED)] = _REJECTED_TOKEN
            self.found.sources.discard("check")
        except _OUTAGE_ERRORS as error:
            cause = error.__cause__ if isinstance(error.__cause__, WheelschedError) else error
            self.found.problems[ProblemKey("check", UNAVAILABLE)] = f"no node is available, so jobs may not be running: {cause}"
            self.found.sources.discard("check")

    @contextmanager
    def _noting_rejection(self, tenant: str = "", queue: str = "") -> Iterator[None]:
        try:
            yield
        except WheelschedError as error:
            if isinstance(error, (Unauthenticated, *_OUTAGE_ERRORS)):
                raise
            is_deleted_tenant = isinstance(error, NotFound) and tenant and self._selection.all_tenants
            if not is_deleted_tenant:
                self.found.problems[ProblemKey("check", NOT_CHECKED, tenant, queue)] = error.detail


def _summarise_members(cluster: Document) -> MemberSummary:
    nodes = [node for node in cluster["nodes"] if not node["lost"]]
    uptimes_ms = {node["id"]: None if node["uptime_s"] is None else int(node["uptime_s"] * 1000) for node in nodes}
    has_old_node = any(re.match(r"0\.[0-7]\.", node["release"] or "") for node in nodes)
    return MemberSummary(uptimes_ms, cluster["version"], share_backup_times=not has_old_node)

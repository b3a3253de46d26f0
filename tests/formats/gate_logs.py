"""Short logs that reach each format gate of the engine, in every format.

A golden log has only the situations that were known when its format was released. These logs are replayed by the last release instead
of being recorded, so a scenario for a new rule also shows what the older formats must do in that situation.
"""

import inspect
from contextlib import suppress

from tests.formats.golden import DATA, META, MINUTE_MS, Writer
from wheelsched.core.job_logs import NumberedLine
from wheelsched.engine.restore_fencing_tokens import FENCING_GAP
from wheelsched.model import commands as c
from wheelsched.model.flows import FlowTaskDefinition, encode_graph
from wheelsched.model.formats import NEWEST_FORMAT
from wheelsched.model.rows import JobSpec, encode_row, encode_spec
from wheelsched.model.schedules import Definition, NextOccurrence, Overlap
from wheelsched.model.states import Outcome, Status

SPEC = encode_spec(JobSpec())


def flow_spec(*tasks):
    return encode_spec(JobSpec(graph=encode_graph(list(tasks))))


def wide_flow_spec(width):
    return flow_spec(*(FlowTaskDefinition(f"t{number}", "q", SPEC) for number in range(width)))


class GateWriter(Writer):
    """Each private method that needs no argument and returns None, here or in `Writer`, is a scenario."""

    def enter(self, group, *commands):
        """Leave out the commands that the last release could not decode."""
        super().enter(group, *(each for each in commands if c.TRAITS[type(each)].since <= max(self._format, self.released_format)))

    def _put_schedule(self, **fields):
        definition = Definition(b"s" * 16, "a", "s", "q", every_ms=MINUTE_MS, **{"spec": SPEC} | fields)
        self.enter(DATA, c.PutSchedule(encode_row(definition), NextOccurrence(self._now_ms + MINUTE_MS)))

    def _manual_run(self, **fields):
        return c.StartManualRun(self._rng.randbytes(16), "a", "s", **fields)

    def _change_the_cluster(self) -> None:
        for command in Writer(self.released_format)._of_meta():
            self.enter(META, command)

    def _redrive_a_task_before_its_turn(self) -> None:
        spec, flow_id = flow_spec(FlowTaskDefinition("a", "q", SPEC), FlowTaskDefinition("b", "q", SPEC, (0,), True)), bytes(16)
        self.enter(DATA, c.CreateFlow(flow_id, "a", "q", 1, -1, 0, 0, 0, spec, b"1"))
        dead = []
        for _ in range(2):
            self.enter(DATA, c.Fire(self._now_ms))
            dead += [job.job_id for job in self._jobs(Status.QUEUED)]
            self._run(dead[-1], Outcome.FATAL_FAILURE)
        self.enter(DATA, *(c.Redrive(job_id, "a") for job_id in dead))

    def _keep_a_parent_past_its_start_deadline(self) -> None:
        parent = self._create_in_fan_out(close_within_ms=MINUTE_MS, job_key="parent")
        self._create_in_fan_out(parent)
        self.enter(DATA, c.CloseParent(parent, "a"))
        self._now_ms += 2 * MINUTE_MS
        for on_conflict in (1, 2):
            self._create_in_fan_out(close_within_ms=MINUTE_MS, job_key="parent", on_conflict=on_conflict)

    def _replace_with_a_backdated_job(self) -> None:
        self._create_with_key("k")
        self._now_ms += 40_000
        fields = ("a", "keys", 1, self._now_ms - 10_000, 0, 0, 0, encode_spec(JobSpec(start_deadline_ms=MINUTE_MS)), b"1")
        for kind in (c.CreateBackdated, c.CreateWithKey):
            self.enter(DATA, kind(self._rng.randbytes(16), *fields, job_key="k", on_conflict=3))

    def _keep_a_job_past_its_start_deadline(self) -> None:
        for _ in range(2):
            self._create_with_key("k", on_conflict=1)
            self._now_ms += 2 * MINUTE_MS

    def _fail_after_the_retry_period(self) -> None:
        self.enter(
            DATA, c.Create(bytes(16), "a", "q", 1, -1, 0, 0, 0, encode_spec(JobSpec(max_attempts=1_000_000, retry_for_ms=1_000)), b"1")
        )
        lease = self._start(bytes(16))
        self._now_ms += 2_000
        log = c.AppendLog(*lease, [NumberedLine(0, self._now_ms, "info", "line")] * 2, omitted=(1, 5))
        self.enter(DATA, log, c.Complete(*lease, Outcome.RETRYABLE_FAILURE, 0))

    def _cancel_above_a_dead_parent(self) -> None:
        outer = self._create_in_fan_out(close_within_ms=MINUTE_MS)
        inner = self._create_in_fan_out(outer, 1_000)
        for parent in (outer, inner):
            self._create_in_fan_out(parent)
        self._now_ms += 1_000
        self.enter(DATA, c.Fire(self._now_ms, [(inner, 1)]), c.Cancel(outer, "a"))

    def _move_a_manual_run_under_a_quota(self) -> None:
        self._put_schedule()
        self.enter(DATA, run := self._manual_run(delay_ms=1_000, minute_max=5))
        self.enter(DATA, c.UpdateJob(run.job_id, "a", delay_ms=5 * MINUTE_MS, minute_max=5))

    def _backfill_flows(self) -> None:
        self._put_schedule(spec=wide_flow_spec(2))
        self.enter(DATA, c.BackfillSchedule("a", "s", 1, [(self._now_ms - MINUTE_MS, 0, "")]))

    def _redrive_beside_a_thousand_runs(self) -> None:
        self._put_schedule()
        self.enter(DATA, first := self._manual_run())
        self._run(first.job_id, Outcome.FATAL_FAILURE)
        self.enter(DATA, second := self._manual_run())
        self._run(second.job_id, Outcome.FATAL_FAILURE)
        self._now_ms += 1
        self.enter(DATA, *(self._manual_run() for _ in range(1_000)))
        self._put_schedule(overlap=Overlap.FORBID)
        self.enter(DATA, c.Redrive(first.job_id, "a"), c.Redrive(second.job_id, "a"))

    def _replace_many_large_flows(self) -> None:
        spec = flow_spec(*(FlowTaskDefinition(f"t{number}", "q", SPEC, (0,) * bool(number)) for number in range(200)))
        self._put_schedule(spec=spec)
        self.enter(DATA, *(runs := [self._manual_run() for _ in range(7)]))
        self._put_schedule(spec=spec, overlap=Overlap.REPLACE)
        self.enter(DATA, self._manual_run())
        self.enter(DATA, *(c.Cancel(run.job_id, "a") for run in runs))


def gate_logs(format_version, released_format):
    """Return each scenario's first fencing token and its entries, by name, shortest first."""
    logs = {}
    for name, method in inspect.getmembers(GateWriter, inspect.isfunction):
        signature = inspect.signature(method)
        required = [each.name for each in signature.parameters.values() if each.default is each.empty]
        if name.startswith("_") and required == ["self"] and str(signature.return_annotation) == "None":
            writer = GateWriter(format_version)
            writer.released_format = released_format
            for group in (META, DATA):
                writer.enter(group, c.RaiseFormat(format_version))
            # In an older format, a scenario ends where it finds no job in the state that it expects.
            with suppress(*(ValueError, StopIteration, KeyError, AssertionError) * (format_version < NEWEST_FORMAT)):
                method(writer)
            logs[name] = (0, [line[:2] for line in writer.lines])
    logs["restored"] = (FENCING_GAP, logs["_backfill_flows"][1])
    return dict(sorted(logs.items(), key=lambda item: sum(len(payload) for _, payload in item[1][1])))

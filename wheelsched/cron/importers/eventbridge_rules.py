"""Convert one EventBridge rule or schedule to planned schedules. The input has the shape that the AWS CLI and CloudFormation share.

What is sent to a target becomes the payload: `{"target": ARN, "input": …}`, for a handler that does what the target did.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final

from wheelsched.core.errors import InvalidSchedule
from wheelsched.core.instants import format_instant
from wheelsched.core.limits import WINDOW_S_MAX
from wheelsched.cron import TimeZoneOffsets
from wheelsched.cron.importers.aws_unresolved_values import UnresolvedTemplateValue, check_members, require_all, require_value
from wheelsched.cron.importers.cron_fields import REWRITE
from wheelsched.cron.importers.eventbridge_expressions import read_expression
from wheelsched.cron.importers.eventbridge_targets import DEFAULT_QUEUE, TargetJob, read_target, single_run
from wheelsched.cron.importers.fields import eventbridge as fields
from wheelsched.cron.importers.plan import ImportEntryRejected, ImportPlanBuilder, ScheduleToImport
from wheelsched.cron.importers.typed_fields import JsonFieldReader, quoted

RULE_EXPORT: Final = "import the output of `aws events describe-rule --name NAME`, with `list-targets-by-rule` as its Targets"
SCHEDULE_EXPORT: Final = "import the output of `aws scheduler get-schedule --name NAME`"
TIME_MEMBERS: Final = ("ScheduleExpression", "ScheduleExpressionTimezone", "StartDate", "EndDate", "State", "FlexibleTimeWindow")

_STATES: Final = ("ENABLED", "DISABLED", "ENABLED_WITH_ALL_CLOUDTRAIL_MANAGEMENT_EVENTS")
_EPOCH_S_MAX: Final = 253_402_300_800  # the year 10000


@dataclass(frozen=True, slots=True)
class EventBridgeRuleOrigin:
    """Where an EventBridge rule or schedule is defined, and what the surrounding file says about it.

    `default_name` is used if a template leaves the name for AWS to assign on deployment. It is None for output of the AWS CLI.
    `export` is advice for the user on how to get values that are only known at deploy time.
    `obstacle` is a problem that was already found. It is raised later, so that it can be reported with the schedules' names.
    """

    place: str
    is_rule: bool
    default_name: str | None = None
    export: str = ""
    obstacle: ImportEntryRejected | None = None

    @property
    def is_template(self) -> bool:
        return self.default_name is not None

    @property
    def remedy(self) -> str:
        return self.export or (RULE_EXPORT if self.is_rule else SCHEDULE_EXPORT)


def add_rule(collector: ImportPlanBuilder, item: JsonFieldReader, origin: EventBridgeRuleOrigin) -> None:
    """Add one schedule to the plan for each target of an EventBridge rule or schedule. Call this inside `collector.entry`.

    Skip a rule that another AWS service manages, or that has only an event pattern.
    """
    if item.get("ManagedBy") is not None:
        collector.skip(origin.place, f"skipped: the rule is managed by {item.text('ManagedBy')}")
        return
    _check_fields(item, origin)
    warnings: list[str] = []
    if item.get("ScheduleExpression") in (None, "") and item.get("EventPattern") is not None:
        collector.skip(origin.place, "skipped: an event rule has no schedule")
        return
    group, name = _group_and_name(item, origin, warnings)
    targets = _targets(item, origin)
    names = [name] if len(targets) < 2 else [f"{name}.{_target_id(target) or number}" for number, target in enumerate(targets, 1)]
    full_names = [collector.full_name(f"{group}.{one}" if group else one) for one in names]
    collector.identify(*full_names)
    if origin.obstacle is not None:
        raise origin.obstacle
    for member in TIME_MEMBERS:
        require_all(item.get(member), member, origin.remedy)
    _check_expression_is_given(item, origin, group, name)
    for number, (one, full_name) in enumerate(zip(names, full_names, strict=True)):
        with collector.entry(f"{origin.place}, target {number + 1}" if len(targets) > 1 else origin.place):
            collector.identify(full_name)
            own = list(warnings)
            job = _job(origin, one, targets[number] if targets else None, own)
            collector.add(_planned(collector, item, origin, full_name, f"{group}/{one}" if group else one, job, own))


def _check_fields(item: JsonFieldReader, origin: EventBridgeRuleOrigin) -> None:
    if origin.is_template:
        (fields.RULE if origin.is_rule else fields.SCHEDULE).check(item.value)
        return
    # An export does not say whether it is a rule or a schedule, so the fields of both are read.
    fields.SCHEDULE.check({name: value for name, value in item.value.items() if name not in fields.RULE.by_name})


def _group_and_name(item: JsonFieldReader, origin: EventBridgeRuleOrigin, warnings: list[str]) -> tuple[str | None, str]:
    group_member = "EventBusName" if origin.is_rule else "GroupName"
    for member in ("Name", group_member):
        value = item.get(member)
        if isinstance(value, UnresolvedTemplateValue) and not value.remedy and origin.default_name is not None:
            warnings.append(f"{member} is only known at deploy time, so the schedule is named after its entry in the template")
            return None, origin.default_name
        require_value(value, member, origin.remedy)
    group = item.text(group_member)
    return None if group == "default" else group, item.text("Name") or origin.default_name or item.needed_text("Name")


def _targets(item: JsonFieldReader, origin: EventBridgeRuleOrigin) -> list[JsonFieldReader]:
    if item.get("Target") is not None:
        if item.get("Targets") is not None:
            raise ImportEntryRejected("it has both Target and Targets", "remove one")
        found = {"Target": item.get("Target")}
    else:
        require_value(item.get("Targets"), "Targets", origin.remedy)
        found = {f"Targets[{number}]": target for number, target in enumerate(item.items("Targets"))}
    return [JsonFieldReader.of(require_value(target, path, origin.remedy), path) for path, target in found.items()]


def _target_id(target: JsonFieldReader) -> str | None:
    value = target.get("Id")
    if isinstance(value, UnresolvedTemplateValue) and not value.remedy:
        return None
    require_value(value, target.where("Id"), "")
    return str(value) if type(value) is int else target.text("Id")


def _check_expression_is_given(item: JsonFieldReader, origin: EventBridgeRuleOrigin, group: str | None, name: str) -> None:
    if item.text("ScheduleExpression"):
        if item.get("EventPattern") is not None:
            raise ImportEntryRejected(
                "it has both a schedule and an EventPattern", "migrate the events separately, and import only the schedule"
            )
    elif origin.is_template:
        raise ImportEntryRejected("the schedule's expression is missing", "add cron(...) or rate(...)")
    else:
        raise ImportEntryRejected(
            "ScheduleExpression is missing, because list-schedules omits it",
            f"import the output of: aws scheduler get-schedule --name {name} --group-name {group or 'default'}",
        )


def _planned(
    collector: ImportPlanBuilder,
    item: JsonFieldReader,
    origin: EventBridgeRuleOrigin,
    name: str,
    source_name: str,
    job: TargetJob,
    warnings: list[str],
) -> ScheduleToImport:
    zone, expression = _zone(collector, item), item.needed_text("ScheduleExpression")
    start_ms, end_ms = _instant(item, "StartDate"), _instant(item, "EndDate")
    timing = read_expression(expression, zone, warnings)
    if timing.start_ms is not None:
        start_ms = max(timing.start_ms, start_ms if start_ms is not None else timing.start_ms)
    if timing.end_ms is not None:
        end_ms = min(timing.end_ms, end_ms if end_ms is not None else timing.end_ms)
    anchor_ms = None
    if timing.every_s is not None:
        anchor_ms = start_ms if start_ms is not None else _instant(item, "CreationDate")
        since = "from the import" if anchor_ms is None else f"from {format_instant(anchor_ms)}"
        warnings.append(f"the interval counts {since}; AWS does not document when its own starts")
    state = item.text("State") or "ENABLED"
    if state not in _STATES:
        raise ImportEntryRejected(f"State is {quoted(state)}", "it must be ENABLED or DISABLED")
    return ScheduleToImport(
        name=name,
        place=origin.place,
        source=expression,
        source_name=source_name,
        cron=timing.cron,
        every_s=timing.every_s,
        anchor_at_ms=anchor_ms,
        time_zone=zone.name,
        job_template=_job_template(collector, item, job),
        max_concurrency=job.max_concurrency,
        paused=state == "DISABLED",
        start_at_ms=start_ms,
        end_at_ms=end_ms,
        warnings=tuple(warnings),
    )


def _zone(collector: ImportPlanBuilder, item: JsonFieldReader) -> TimeZoneOffsets:
    """Return a rule's time zone. A rule that names no zone runs in UTC, even if the user gave `--zone`."""
    named = item.text("ScheduleExpressionTimezone") or "UTC"
    try:
        return collector.settings.zones.zone(named)
    except InvalidSchedule as error:
        what, _, remedy = error.detail.partition("; ")
        raise ImportEntryRejected(f"ScheduleExpressionTimezone: {what}", remedy or REWRITE) from error


def _instant(item: JsonFieldReader, name: str) -> int | None:
    """Return the timestamp field `name` in Unix milliseconds, or None if it is missing.

    The field holds ISO 8601 text, or Unix seconds if version 1 of the AWS CLI wrote it.
    """
    value = item.get(name)
    if value is not None and not isinstance(value, str):
        seconds = item.number(name) or 0
        if not 0 <= seconds < _EPOCH_S_MAX:
            raise ImportEntryRejected(
                f"{name} is {quoted(value)}, not a time in seconds since 1970", "write a timestamp such as 2027-01-05T09:00:00Z"
            )
        return round(seconds * 1000)
    return item.instant(name)


def _job(origin: EventBridgeRuleOrigin, name: str, target: JsonFieldReader | None, warnings: list[str]) -> TargetJob:
    if target is not None:
        return read_target(target, origin.remedy, warnings)
    if origin.is_template:
        warnings.append("it has no targets, so the payload has only its name")
    else:
        warnings.append("list-rules omits the targets, so the payload has only the rule's name; get them with list-targets-by-rule")
    return TargetJob(DEFAULT_QUEUE, {"schedule": name}, single_run())


def _job_template(collector: ImportPlanBuilder, item: JsonFieldReader, job: TargetJob) -> dict[str, Any]:
    template = {"queue": collector.queue_or(job.queue), "payload": job.payload, **job.limits}
    window = item.members("FlexibleTimeWindow")
    check_members(window, "Mode", "MaximumWindowInMinutes")
    if window.text("Mode") == "FLEXIBLE":
        minutes = window.count("MaximumWindowInMinutes")
        if not minutes or minutes * 60 > WINDOW_S_MAX:
            raise ImportEntryRejected(f"FlexibleTimeWindow.MaximumWindowInMinutes is {minutes}", f"it must be 1 to {WINDOW_S_MAX // 60}")
        template["timing"] = {"class": "flexible", "window_s": minutes * 60}
    elif window.value and window.text("Mode") != "OFF":
        raise ImportEntryRejected(f"FlexibleTimeWindow.Mode is {quoted(window.get('Mode'))}", "it must be OFF or FLEXIBLE")
    return template

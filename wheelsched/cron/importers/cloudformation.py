"""Find the schedules of a CloudFormation template, including the events that SAM expands into rules and schedules."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Final

from wheelsched.cron.importers.aws_unresolved_values import (
    UnresolvedTemplateValue,
    check_members,
    line_of,
    mentions_schedule,
    require_object,
    require_value,
)
from wheelsched.cron.importers.cloudformation_functions import CloudFormationEvaluator
from wheelsched.cron.importers.eventbridge_rules import RULE_EXPORT, SCHEDULE_EXPORT, TIME_MEMBERS, EventBridgeRuleOrigin, add_rule
from wheelsched.cron.importers.fields import eventbridge as fields
from wheelsched.cron.importers.plan import ImportEntryRejected, ImportPlanBuilder
from wheelsched.cron.importers.typed_fields import JsonFieldReader, quoted

DEPLOYED_EXPORT: Final = "import the deployed schedules, from `aws events list-rules` and `aws scheduler get-schedule`"

_RULE: Final = "AWS::Events::Rule"
_SCHEDULE: Final = "AWS::Scheduler::Schedule"
_SAM_TARGETS: Final = ("AWS::Serverless::Function", "AWS::Serverless::StateMachine")
_NESTED: Final = ("AWS::CloudFormation::Stack", "AWS::CloudFormation::StackSet", "AWS::Serverless::Application")
_ATTRIBUTES: Final = ("Type", "Properties", "Condition", "DependsOn", "Metadata", "DeletionPolicy", "UpdateReplacePolicy")
_KNOWN_TRANSFORMS: Final = ("AWS::Serverless-2016-10-31", "AWS::LanguageExtensions")
# SAM reads YAML 1.1, which has more words for true and false than JSON.
_WORDS: Final = {"yes": True, "on": True, "no": False, "off": False}


def is_cloudformation(document: Mapping[str, Any]) -> bool:
    return bool(document.keys() & {"Resources", "AWSTemplateFormatVersion", "Transform"})


def read_cloudformation(collector: ImportPlanBuilder, template: Mapping[str, Any], line: int, *, export: str = "") -> None:
    """Find the scheduled resources of a CloudFormation template, and add them to the import plan in `collector`.

    Each resource is recorded as schedules, as a problem or as skipped. `line` is where the template starts. If a value is only known at
    deploy time, the error advises the user how to get it. `export`, if given, replaces that advice.
    """
    evaluator = CloudFormationEvaluator(template)
    transforms = template.get("Transform") or []
    for transform in transforms if isinstance(transforms, list) else [transforms]:
        if transform not in _KNOWN_TRANSFORMS:
            place = f"line {line_of(template, 'Transform', line)}"
            collector.note(place, f"the macro {quoted(transform)} may add or change schedules", f"if it does, {DEPLOYED_EXPORT}")
    for section, value in template.items():
        if section not in ("Resources", "Parameters", "Mappings", "Conditions", "Metadata", "Outputs", "Rules") and mentions_schedule(
            value
        ):
            place = f"line {line_of(template, section, line)} ({section})"
            collector.problem(place, "it has a schedule, but is outside Resources", "check its spelling and indentation")
    line = line_of(template, "Resources", line)
    with collector.at(f"line {line}"):
        resources = require_object(template.get("Resources"), "Resources", export or DEPLOYED_EXPORT).value
        for logical_id, resource in resources.items():
            _TemplateResourceReader(collector, evaluator, logical_id, line_of(resources, logical_id, line), export).read(resource)


class _TemplateResourceReader:
    """A reader for one resource of a CloudFormation template, which adds the resource's schedules to the import plan."""

    def __init__(self, collector: ImportPlanBuilder, evaluator: CloudFormationEvaluator, logical_id: str, line: int, export: str) -> None:
        self._collector = collector
        self._evaluator = evaluator
        self._logical_id = logical_id
        self._line = line
        self._export = export
        self._place = f"line {line} ({logical_id})"

    def read(self, value: Any) -> None:
        export = self._export or DEPLOYED_EXPORT
        with self._collector.at(self._place):
            if self._logical_id.startswith("Fn::"):
                if self._logical_id == "Fn::Transform" or mentions_schedule(value):
                    raise ImportEntryRejected("its resources are generated at deploy time", DEPLOYED_EXPORT)
                return
            resource = require_object(value, "the resource", export)
            kind = require_value(resource.get("Type"), "Type", export)
            if kind in (_RULE, _SCHEDULE):
                with self._collector.entry(self._place):
                    check_members(resource, *_ATTRIBUTES)
                    origin = EventBridgeRuleOrigin(self._place, kind == _RULE, self._logical_id, self._export)
                    properties = require_object(self._evaluator.resolve(resource.get("Properties")), "Properties", origin.remedy)
                    self._add(resource, properties, origin)
            elif kind in _SAM_TARGETS:
                self._read_events(resource, export)
            elif kind in _NESTED:
                self._collector.skip(self._place, "skipped: a nested stack may have schedules of its own", "import its template too")
            elif mentions_schedule(resource.value):
                raise ImportEntryRejected(
                    f"it has a schedule, but its Type is {quoted(kind)}, not {_RULE} or {_SCHEDULE}",
                    "correct the type, or create the schedule manually",
                )

    def _add(self, resource: JsonFieldReader, properties: JsonFieldReader, origin: EventBridgeRuleOrigin) -> None:
        condition = resource.get("Condition")
        holds = True if condition is None else self._evaluator.condition(condition)
        if isinstance(holds, UnresolvedTemplateValue):
            origin = replace(origin, obstacle=holds.rejection("whether it exists", origin.remedy))
        elif not holds:
            self._collector.skip(origin.place, f"skipped: the condition {condition} is always false")
            return
        add_rule(self._collector, properties, origin)

    def _read_events(self, resource: JsonFieldReader, export: str) -> None:
        properties = require_object(self._evaluator.resolve(resource.get("Properties")), "Properties", export)
        for part, read in ((resource, "Properties"), (properties, "Events")):
            if mentions_schedule({key: value for key, value in part.value.items() if key != read}):
                self._collector.problem(self._place, "it has a schedule outside Properties.Events", "check the spelling and indentation")
        events = require_object(properties.get("Events"), "Events", export).value
        for name, value in events.items():
            place = f"line {line_of(events, name, self._line)} ({self._logical_id}.{name})"
            with self._collector.at(place):
                event = require_object(value, "the event", export)
                kind = require_value(event.get("Type"), "Type", export)
                if kind in ("Schedule", "ScheduleV2"):
                    with self._collector.entry(place):
                        self._add_event(
                            resource, event, EventBridgeRuleOrigin(place, kind == "Schedule", self._logical_id + name, self._export)
                        )
                elif mentions_schedule(event.value):
                    raise ImportEntryRejected(f"it has a schedule, but its Type is {quoted(kind)}", "write Schedule or ScheduleV2")

    def _add_event(self, resource: JsonFieldReader, event: JsonFieldReader, origin: EventBridgeRuleOrigin) -> None:
        check_members(event, "Type", "Properties")
        given = require_object(event.get("Properties"), "Properties", RULE_EXPORT if origin.is_rule else SCHEDULE_EXPORT)
        (fields.SAM_RULE if origin.is_rule else fields.SAM_SCHEDULE).check(given.value)
        target = {"Arn": self._evaluator.arn_of(self._logical_id), "Input": given.get("Input")}
        if origin.is_rule:
            rule = {"Name": given.get("Name"), "ScheduleExpression": given.get("Schedule"), "State": _state(given), "Targets": [target]}
        else:
            rule = {member: given.get(member) for member in (*TIME_MEMBERS, "Name", "GroupName")} | {"Target": target}
        self._add(resource, JsonFieldReader(rule), origin)


def _state(event: JsonFieldReader) -> Any:
    enabled = event.get("Enabled")
    if enabled is None:
        return event.get("State")
    if event.get("State") is not None:
        return UnresolvedTemplateValue("is given together with Enabled, which SAM rejects", "remove one")
    return state_of(_WORDS.get(enabled.lower(), enabled) if isinstance(enabled, str) else enabled, "Enabled")


def state_of(enabled: Any, member: str) -> str | UnresolvedTemplateValue:
    """Convert a SAM or Serverless event's boolean `enabled` to EventBridge's `State`: `ENABLED` or `DISABLED`.

    If the value is not a boolean, return an `UnresolvedTemplateValue` placeholder whose message names the property, `member`.
    """
    if isinstance(enabled, bool):
        return "ENABLED" if enabled else "DISABLED"
    if isinstance(enabled, UnresolvedTemplateValue):
        return replace(enabled, cause=f"comes from {member}, and that {enabled.cause}")
    return UnresolvedTemplateValue(f"comes from {member}, which is {quoted(enabled)}", "write true or false, without quotes")

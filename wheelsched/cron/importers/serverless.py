"""Find the schedules of a Serverless Framework service: `schedule` and `eventBridge` events, and its CloudFormation resources."""

from __future__ import annotations

import difflib
import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, Final

from wheelsched.core import exact_json
from wheelsched.core.json_documents import LineTrackingDict, load_one_json
from wheelsched.core.text_files import TextFileReadError
from wheelsched.cron.importers.aws_unresolved_values import (
    LambdaSettings,
    UnresolvedTemplateValue,
    check_members,
    line_of,
    mentions_schedule,
    require_all,
    require_object,
    require_value,
    walk,
)
from wheelsched.cron.importers.cloudformation import read_cloudformation, state_of
from wheelsched.cron.importers.cloudformation_functions import CloudFormationEvaluator
from wheelsched.cron.importers.eventbridge_rules import EventBridgeRuleOrigin, add_rule
from wheelsched.cron.importers.fields import eventbridge as fields
from wheelsched.cron.importers.plan import ImportEntryRejected, ImportPlanBuilder
from wheelsched.cron.importers.serverless_variables import ServerlessVariableResolver
from wheelsched.cron.importers.typed_fields import JsonFieldReader, quoted

_EXPORT: Final = (
    "import the output of `serverless print --stage STAGE`, or the deployed schedules from `aws events list-rules` "
    "and `aws scheduler get-schedule`"
)
_EVENTS: Final = {"schedule": fields.SERVERLESS_SCHEDULE, "eventBridge": fields.SERVERLESS_RULE}
_READ_SECTIONS: Final = ("functions", "stepFunctions", "resources")
_DATA_SECTIONS: Final = ("custom", "params", "stages", "provider")
_SCHEDULING_PLUGIN: Final = re.compile(r"warm|cron|schedul")


def is_serverless(document: Mapping[str, Any]) -> bool:
    return bool(document.keys() & {"service", "provider", "functions"})


def read_serverless(collector: ImportPlanBuilder, service: Mapping[str, Any], line: int) -> None:
    """Find the scheduled events and resources in a Serverless Framework file, and add them to the import plan in `collector`.

    Each is recorded as schedules, as a problem or as skipped. `service` is the parsed file, which starts on `line`.
    """
    with collector.at(f"line {line}"):
        _ServerlessServiceReader(collector, service, line).read()


@dataclass(frozen=True, slots=True)
class _InvocationTarget:
    """A Lambda function or state machine that scheduled events invoke.

    `name` is the default name of its first schedule. `obstacle`, if set, is why its schedules cannot be imported.
    """

    name: str
    arn: UnresolvedTemplateValue
    obstacle: ImportEntryRejected | None


class _ServerlessServiceReader:
    def __init__(self, collector: ImportPlanBuilder, service: Mapping[str, Any], line: int) -> None:
        self._collector = collector
        self._service = service
        self._line = line
        self._variables = ServerlessVariableResolver(service)
        self._template = self._merged("resources", service.get("resources"), depth=1)
        self._evaluator = CloudFormationEvaluator(self._template)

    def read(self) -> None:
        self._check_provider()
        self._check_other_sections()
        functions = self._merged("functions", self._service.get("functions"))
        machines = self._merged("stepFunctions", self._merged("stepFunctions", self._service.get("stepFunctions")).get("stateMachines"))
        for targets in (functions, machines):
            for key, value in targets.items():
                line = line_of(targets, key, self._line)
                with self._collector.at(f"line {line} ({key})"):
                    self._read_events(key, require_object(value, "its definition", _EXPORT), line, is_function=targets is functions)
        read_cloudformation(self._collector, self._template, line_of(self._service, "resources", self._line), export=_EXPORT)

    def _place(self, section: str) -> str:
        return f"line {line_of(self._service, section, self._line)} ({section})"

    def _merged(self, section: str, value: Any, *, depth: int = 0) -> LineTrackingDict:
        """Resolve the variables in a section of the service file, and return it as one mapping.

        The section may be a list of mappings, which are merged. With a `depth` of 1, mappings under the same key are merged too.
        """
        merged, resolved = LineTrackingDict(), self._variables.resolve(value)
        for part in resolved if isinstance(resolved, list) else [resolved]:
            with self._collector.at(self._place(section)):
                _merge(merged, require_object(part, section, _EXPORT).value, depth)
        return merged

    def _check_provider(self) -> None:
        provider = self._variables.resolve(self._service.get("provider"))
        name, syntax = (provider.get("name"), provider.get("variableSyntax")) if isinstance(provider, dict) else (provider, None)
        if isinstance(name, str) and name != "aws":
            raise ImportEntryRejected(
                f"the provider is {quoted(name)}, not aws", "create its schedules manually", place=self._place("provider")
            )
        if isinstance(syntax, str) and not syntax.startswith(("\\${(", "\\$\\{(")):
            raise ImportEntryRejected("variableSyntax changes how variables are written", _EXPORT, place=self._place("provider"))

    def _check_other_sections(self) -> None:
        for section, value in self._service.items():
            if section not in (*_READ_SECTIONS, *_DATA_SECTIONS) and any(isinstance(one, dict) and "events" in one for one in walk(value)):
                self._collector.problem(
                    self._place(section), "it has events, but is outside functions", "check its spelling and indentation"
                )
        plugins = self._service.get("plugins")
        for plugin in plugins if isinstance(plugins, list) else ():
            if isinstance(plugin, str) and _SCHEDULING_PLUGIN.search(plugin) and "offline" not in plugin:
                remedy = "if it does, import the CloudFormation template that `serverless package` writes"
                self._collector.note(self._place("plugins"), f"the plugin {quoted(plugin)} may add or change schedules", remedy)

    def _read_events(self, key: str, function: JsonFieldReader, line: int, *, is_function: bool) -> None:
        if mentions_schedule({name: value for name, value in function.value.items() if name != "events"}):
            self._collector.problem(f"line {line} ({key})", "it has a schedule outside events", "check the spelling and indentation")
        require_value(function.get("events"), "events", _EXPORT)
        target, count = self._target(key, function, self._lambda_settings(function) if is_function else None), 0
        for value in function.items("events"):
            if not _may_be_scheduled(value):
                continue
            count += 1
            place = f"line {getattr(value, 'line', None) or line_of(function.value, 'events', line)} ({key})"
            with self._collector.entry(place):
                name = target.name if count == 1 else f"{target.name}.{count}"
                self._read_event(require_object(value, "the event", _EXPORT), replace(target, name=name), place)

    def _lambda_settings(self, function: JsonFieldReader) -> LambdaSettings:
        provider = self._service.get("provider")
        timeout_s = function.get("timeout") or self._variables.resolve(provider.get("timeout") if isinstance(provider, dict) else None)
        written = (timeout_s, function.get("maximumRetryAttempts"), function.get("reservedConcurrency"))
        return LambdaSettings(*map(self._evaluator.resolve, written))

    def _target(self, key: str, function: JsonFieldReader, settings: LambdaSettings | None) -> _InvocationTarget:
        service, own_name = self._variables.resolve(self._service.get("service")), function.get("name")
        service = service.get("name") if isinstance(service, dict) else service
        name = own_name if isinstance(own_name, str) and own_name else key
        arn = UnresolvedTemplateValue.deployed(f"the function {key}", resource=name, function=settings)
        return _InvocationTarget(f"{service}.{key}" if isinstance(service, str) else key, arn, self._obstacle(key, function))

    def _obstacle(self, key: str, function: JsonFieldReader) -> ImportEntryRejected | None:
        """Return the error that prevents importing a Lambda function's schedules, or None if there is none.

        They cannot be imported if deployment may change them: through a condition, a plugin, or a resource that overrides a generated rule.
        """
        package = "import the CloudFormation template that `serverless package` writes"
        if function.get("condition") is not None and self._evaluator.condition(function.get("condition")) is not True:
            return ImportEntryRejected("the function has a condition, so whether it exists is only known at deploy time", _EXPORT)
        for member in ("enabled", "stages", "regions"):
            if function.get(member) not in (None, True):
                return ImportEntryRejected(f"the function has `{member}`, with which a plugin decides whether it is deployed", package)
        stem = key.replace("-", "Dash").replace("_", "Underscore")
        generated = re.compile(
            rf"{re.escape(stem)}(?:EventsRuleSchedule|SchedulerSchedule)[0-9]+|.*{re.escape(stem)}.*EventBridgeRule", re.I
        )
        for section in (self._template.get("Resources"), self._template.get("extensions")):
            for logical_id in section if isinstance(section, dict) else ():
                if generated.fullmatch(logical_id[:255]):
                    return ImportEntryRejected(f"the resource {logical_id} overrides a rule that is generated for this function", package)
        return None

    def _read_event(self, event: JsonFieldReader, target: _InvocationTarget, place: str) -> None:
        kind = "eventBridge" if "eventBridge" in event.value else "schedule"
        check_members(event, kind)
        value = event.get(kind)
        given = JsonFieldReader({"rate": value}) if kind == "schedule" and isinstance(value, str) else require_object(value, kind, _EXPORT)
        _EVENTS[kind].check(given.value)
        method = require_value(given.get("method"), "method", _EXPORT)
        if method not in (None, "eventBus", "scheduler"):
            raise ImportEntryRejected(f"method is {quoted(method)}", "write eventBus or scheduler")
        origin = EventBridgeRuleOrigin(place, method != "scheduler", target.name, _EXPORT, target.obstacle)
        if origin.is_rule and given.get("timezone") is not None:
            origin = replace(
                origin, obstacle=ImportEntryRejected("timezone has no effect on a rule, which runs in UTC", "add `method: scheduler`")
            )
        rates = self._evaluator.resolve(require_value(given.get("rate"), "rate", _EXPORT) if kind == "schedule" else given.get("schedule"))
        rates = rates if isinstance(rates, list) and rates else [rates]
        if len(rates) > 1 and given.get("name") is not None:
            raise ImportEntryRejected("it has a name and several rates, which the framework rejects", "remove the name")
        rule = self._rule(given, target, kind, is_rule=origin.is_rule)
        for number, rate in enumerate(rates, 1):
            with self._collector.entry(place):
                name = target.name if number == 1 else f"{target.name}.rate{number}"
                add_rule(self._collector, JsonFieldReader(rule | {"ScheduleExpression": rate}), replace(origin, default_name=name))

    def _rule(self, given: JsonFieldReader, target: _InvocationTarget, kind: str, *, is_rule: bool) -> dict[str, Any]:
        """Return the EventBridge rule or schedule that the Serverless Framework generates for an event, without `ScheduleExpression`."""
        sent = {
            "Arn": target.arn,
            "Input": _input(given.get("input"), parses_body=kind == "schedule"),
            "InputPath": given.get("inputPath"),
            "InputTransformer": given.get("inputTransformer"),
        }
        enabled = given.get("enabled")
        rule = {"Name": given.get("name"), "State": None if enabled is None else state_of(enabled, "enabled")}
        if not is_rule:
            return rule | {"ScheduleExpressionTimezone": given.get("timezone"), "Target": sent}
        bus = self._evaluator.resolve(given.get("eventBus"))
        bus = bus.rpartition(":event-bus/")[2] if isinstance(bus, str) else bus
        return rule | {"EventBusName": bus, "EventPattern": given.get("pattern"), "Targets": [sent]}


def _may_be_scheduled(event: Any) -> bool:
    """Return whether a function's event is a schedule, looks like a mistyped schedule, or is unresolved and so might be one."""
    kinds = event if isinstance(event, dict) else ()
    return (
        isinstance(event, UnresolvedTemplateValue)
        or mentions_schedule(event)
        or any(difflib.get_close_matches(kind[:60], _EVENTS, 1, 0.8) for kind in kinds)
    )


def _merge(into: LineTrackingDict, part: Mapping[str, Any], depth: int) -> None:
    for key, value in part.items():
        line, old = line_of(part, key, 0) or None, into.get(key)
        if depth and isinstance(old, LineTrackingDict) and isinstance(value, dict):
            _merge(old, value, depth - 1)
        elif old is None or old == value:
            into.put(key, value, line)
        elif value is not None:
            into.put(key, UnresolvedTemplateValue("is defined in two parts that the framework merges", line=line), line)


def _input(value: Any, *, parses_body: bool) -> str | UnresolvedTemplateValue | None:
    """Convert an event's `input` to the text that its target receives. With `parses_body`, a string `body` is parsed as JSON first."""
    try:
        require_all(value, "", "", allow_dates=False)
    except ImportEntryRejected as rejected:
        return UnresolvedTemplateValue(rejected.what.strip(), rejected.remedy)
    if value is None or isinstance(value, str):
        return value or None
    # The framework parses a `body` that is a string, and sends the result in its place.
    if parses_body and isinstance(value, dict) and isinstance(value.get("body"), str):
        try:
            value = value | {"body": load_one_json(value["body"])}
        except TextFileReadError as error:
            return UnresolvedTemplateValue(f"has a body that cannot be read: {error.what}", "the framework requires JSON there")
    return exact_json.write(value)

"""Evaluate CloudFormation's intrinsic functions and conditions, as far as that is possible without deploying the template."""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import cached_property
from typing import Any, Final

from wheelsched.core import exact_json
from wheelsched.cron.importers.aws_unresolved_values import (
    AmbiguousYamlScalar,
    AwsTemplateExpansionBudget,
    LambdaSettings,
    UnresolvedTemplateValue,
    joined,
    map_members,
    walk,
)
from wheelsched.cron.importers.typed_fields import quoted

_NAME_PROPERTIES: Final = ("FunctionName", "StateMachineName", "QueueName", "TopicName", "ClusterName", "Name")
_FUNCTIONS: Final = ("AWS::Lambda::Function", "AWS::Serverless::Function", "AWS::Lambda::Alias", "AWS::Lambda::Version")
_REF_IS_NAME: Final = ("AWS::Scheduler::ScheduleGroup", "AWS::Events::EventBus")
_SUBSTITUTION: Final = re.compile(r"\$\{([^{}]*)\}")


def short_tag(tag: str, value: Any) -> dict[str, Any]:
    """Convert a YAML tag and its value to CloudFormation's long form: `!Sub x` becomes `{"Fn::Sub": "x"}`."""
    name = tag.removeprefix("!")
    return {name if name in ("Ref", "Condition") else f"Fn::{name}": value}


def _member(value: Any, name: Any) -> Any:
    if isinstance(value, UnresolvedTemplateValue):
        return value
    return value.get(name) if isinstance(value, dict) and isinstance(name, str) else None


def _first_unresolved(value: Any) -> UnresolvedTemplateValue | None:
    found = next((one for one in walk(value) if isinstance(one, UnresolvedTemplateValue)), None)
    return None if found is None else UnresolvedTemplateValue(found.cause, found.remedy, found.line)


def _invalid(what: str) -> UnresolvedTemplateValue:
    return UnresolvedTemplateValue(what, "correct the template")


class CloudFormationEvaluator:
    """Evaluates the intrinsic functions and conditions of one CloudFormation template.

    A parameter counts as unknown even if it has a default, because any deployment may override it.
    """

    def __init__(self, template: Mapping[str, Any]) -> None:
        self._template = template
        self._budget = AwsTemplateExpansionBudget()

    def resolve(self, value: Any) -> Any:
        """Return the value with each function replaced by its result or an `UnresolvedTemplateValue`. `AWS::NoValue` removes a member."""
        self._budget.spend(value)
        if isinstance(value, list):
            return [resolved for one in value if (resolved := self.resolve(one)) is not None or one is None]
        if isinstance(value, str) and "{{resolve:" in value:
            return UnresolvedTemplateValue.deployed("a dynamic reference ({{resolve:...}})")
        if not isinstance(value, dict):
            return value
        function = next((key for key in value if key == "Ref" or key.startswith("Fn::")), None)
        if function is None:
            members = map_members(value, self.resolve)
            for key in [key for key in members if members[key] is None and value[key] is not None]:
                del members[key]
            return members
        if len(value) > 1:
            return UnresolvedTemplateValue.deployed(function)
        result = self._call(function, value[function])
        self._budget.spend(result)
        return self.resolve(result) if isinstance(result, str) else result

    def condition(self, name: Any) -> bool | UnresolvedTemplateValue:
        if isinstance(name, UnresolvedTemplateValue):
            return name
        definition = self._section("Conditions", name)
        if definition is None:
            return _invalid(f"names the condition {quoted(name)}, which the template does not define")
        result = self._test(definition)
        return UnresolvedTemplateValue.deployed(f"the condition {name}") if result is None else result

    def arn_of(self, logical_id: str) -> UnresolvedTemplateValue:
        """Return a placeholder for a resource's ARN, which is only known at deploy time.

        The placeholder carries the resource's name if the template gives one, and otherwise its logical ID.
        """
        properties = _member(self._section("Resources", logical_id), "Properties")
        names = (self.resolve(_member(properties, member)) for member in _NAME_PROPERTIES)
        name = next((name for name in names if isinstance(name, str) and name), logical_id)
        return UnresolvedTemplateValue.deployed(f"the resource {logical_id}", resource=name, function=self._function(logical_id))

    def _function(self, logical_id: str) -> LambdaSettings | None:
        """Return the settings of a resource that is a Lambda function, or an alias or version of one."""
        resource = self._section("Resources", logical_id)
        kind, properties = _member(resource, "Type"), _member(resource, "Properties")
        if kind not in _FUNCTIONS:
            return None
        layers = (properties, self._section("Globals", "Function") if kind == "AWS::Serverless::Function" else None)

        def setting(name: str, inner: str | None = None) -> Any:
            values = (self.resolve(_member(layer, name)) for layer in layers)
            found = (_member(value, inner) if inner else value for value in values)
            return next((value for value in found if value is not None), None)

        retries = setting("EventInvokeConfig", "MaximumRetryAttempts")
        if retries is None:
            retries = self.resolve(self._retries_by_function.get(logical_id))
        return LambdaSettings(setting("Timeout"), retries, setting("ReservedConcurrentExecutions"))

    @cached_property
    def _retries_by_function(self) -> dict[str, Any]:
        """Return the retries that the template's `AWS::Lambda::EventInvokeConfig` resources set, by their function's logical ID."""
        resources, found = self._template.get("Resources"), {}
        for resource in resources.values() if isinstance(resources, dict) else ():
            match resource:
                case {"Type": "AWS::Lambda::EventInvokeConfig", "Properties": {"FunctionName": {"Ref": str(name)}} as properties}:
                    found[name] = properties.get("MaximumRetryAttempts")
        return found

    def _section(self, section: str, name: Any) -> Any:
        return _member(self._template.get(section), name)

    def _call(self, function: str, argument: Any) -> Any:
        if isinstance(argument, UnresolvedTemplateValue):
            return argument
        match function, argument:
            case "Ref", str(name):
                return self._ref(name)
            case "Fn::GetAtt", str(path):
                return self._attribute(*path.partition(".")[::2])
            case "Fn::GetAtt", [str(name), str(attribute)]:
                return self._attribute(name, attribute)
            case "Fn::Sub", str(text) | [str(text)]:
                return self._substitute(text, {})
            case "Fn::Sub", [str(text), dict(variables)]:
                return self._substitute(text, variables)
            case "Fn::If", [name, if_true, if_false]:
                holds = self.condition(name)
                if isinstance(holds, bool):
                    return self.resolve(if_true if holds else if_false)
                return self.resolve(if_true) if repr(if_true) == repr(if_false) else holds
            case "Fn::Join" | "Fn::FindInMap" | "Fn::Select" | "Fn::Split" | "Fn::ToJsonString", _:
                return self._apply(function, self.resolve(argument))
            case "Ref" | "Fn::GetAtt" | "Fn::Sub" | "Fn::If", _:
                return _first_unresolved(argument) or _invalid(f"has a {function} whose arguments cannot be read")
        return UnresolvedTemplateValue.deployed(function)

    def _apply(self, function: str, arguments: Any) -> Any:
        match function, arguments:
            case "Fn::Join", [str(separator), list(parts)]:
                for _ in parts:
                    self._budget.spend(separator)
                return joined([piece for part in parts for piece in (separator, part)][1:])
            case "Fn::Select", [int() | str() as index, list(items)] if str(index) in map(str, range(len(items))):
                return items[int(index)]
        if unresolved := _first_unresolved(arguments):
            return unresolved
        match function, arguments:
            case "Fn::Split", [str(separator), str(text)] if separator:
                return text.split(separator)
            case "Fn::ToJsonString", dict() | list():
                ambiguous = [one for one in walk(arguments) if isinstance(one, AmbiguousYamlScalar)]
                return joined(ambiguous) if ambiguous else exact_json.write(arguments)
            case "Fn::FindInMap", [name, first, second, *options]:
                found = _member(_member(self._section("Mappings", name), joined([first])), joined([second]))
                if found is None and options:
                    found = _member(options[0], "DefaultValue")
                return _invalid(f"looks up {quoted(arguments[:3])}, which is not in Mappings") if found is None else self.resolve(found)
        return _invalid(f"has a {function} whose arguments cannot be read")

    def _ref(self, name: str) -> Any:
        if name == "AWS::NoValue":
            return None
        if (parameter := self._section("Parameters", name)) is not None:
            default = parameter.get("Default") if isinstance(parameter, dict) and not parameter.get("NoEcho") else None
            return UnresolvedTemplateValue.deployed(
                f"the parameter {name}" + (f" (default {quoted(default)})" if isinstance(default, str) else "")
            )
        # SAM lets `Function.Alias` and `Function.Version` refer to resources that it generates.
        logical_id = name.partition(".")[0]
        resource = self._section("Resources", logical_id)
        if resource is None:
            return UnresolvedTemplateValue.deployed(name)
        own_name = self.resolve(_member(_member(resource, "Properties"), "Name")) if _member(resource, "Type") in _REF_IS_NAME else None
        return own_name or self.arn_of(logical_id)

    def _attribute(self, name: str, attribute: str) -> UnresolvedTemplateValue:
        is_arn = attribute in ("Arn", "TopicArn", "FunctionArn", "AliasArn")
        return self.arn_of(name) if is_arn else UnresolvedTemplateValue.deployed(f"{name}.{attribute}")

    def _substitute(self, text: str, variables: Mapping[str, Any]) -> str | UnresolvedTemplateValue:
        parts: list[Any] = _SUBSTITUTION.split(text)
        for at in range(1, len(parts), 2):
            name = parts[at].strip()
            if name.startswith("!"):
                parts[at] = f"${{{parts[at].replace('!', '', 1)}}}"
            else:
                parts[at] = self.resolve(variables.get(name, {"Fn::GetAtt" if "." in name else "Ref": name}))
        return joined(parts)

    def _test(self, test: Any) -> bool | None:
        """Return whether a CloudFormation condition is true, or None if the template alone does not decide that."""
        self._budget.spend(test)
        match test:
            case bool():
                return test
            case {"Condition": name}:
                return self._test(self._section("Conditions", name))
            case {"Fn::Equals": [left, right]}:
                texts = [joined([self.resolve(side)]) for side in (left, right)]
                return texts[0] == texts[1] if all(isinstance(text, str) for text in texts) else None
            case {"Fn::Not": [inner]}:
                result = self._test(inner)
                return None if result is None else not result
            case {"Fn::And": list(tests)} | {"Fn::Or": list(tests)}:
                results, decisive = [self._test(one) for one in tests], "Fn::Or" in test
                return decisive if decisive in results else None if None in results else not decisive
        return None

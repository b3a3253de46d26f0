"""Convert the target of an EventBridge rule or schedule to a job: its queue, its payload, and the attempts that AWS gave it.

A target's `RetryPolicy` only repeats handing the event over, so it is not read. What repeats a run that has started is the target itself:
Lambda retries an asynchronous invocation twice, and AWS Batch as often as it is told to.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from wheelsched.core.json_documents import load_one_json, reject_repeated_keys
from wheelsched.core.limits import TIMEOUT_S_LONG
from wheelsched.core.names import valid_name
from wheelsched.core.text_files import TextFileReadError
from wheelsched.cron.importers.aws_unresolved_values import (
    GAP,
    LambdaSettings,
    UnresolvedTemplateValue,
    require_all,
    require_object,
    require_value,
    walk,
)
from wheelsched.cron.importers.fields import eventbridge as fields
from wheelsched.cron.importers.plan import ImportEntryRejected, attempts_of
from wheelsched.cron.importers.typed_fields import JsonFieldReader

DEFAULT_QUEUE: Final = "eventbridge"
_LAMBDA_DELAYS_S: Final = (60, 120)
_LAMBDA_TIMEOUT_S_MAX: Final = 900
_VARIABLES: Final = re.compile(r'"environment(variables(override)?)?"\s*:\s*[\[{]', re.IGNORECASE)
_LAMBDA_ARN: Final = re.compile(r"arn:[^:]*:lambda:")


@dataclass(frozen=True, slots=True)
class TargetJob:
    """The job that stands for a target. `limits` has the template's `retry` and `timeout_s`."""

    queue: str
    payload: dict[str, Any]
    limits: Mapping[str, Any]
    max_concurrency: int | None = None


def single_run(attempts: int = 1) -> dict[str, Any]:
    """Return the limits of a target that EventBridge starts, and then neither watches nor repeats."""
    return {"retry": {"max_attempts": attempts}, "timeout_s": TIMEOUT_S_LONG}


def read_target(target: JsonFieldReader, export: str, warnings: list[str]) -> TargetJob:
    """Return the job for a target. `export` is the advice on how to get a value that is only known at deploy time."""
    for member in ("Input", "InputPath"):
        require_all(target.get(member), target.where(member), export)
    fields.TARGET.check(target.value, target.path)
    attempts = _task_attempts(target, export)
    if used := [name for name in sorted(target.value) if name.endswith("Parameters") and target.get(name)]:
        warnings.append(f"left out of the payload: {', '.join(used)}")
    address, queue = _address_and_queue(target, export, warnings)
    payload: dict[str, Any] = {"target": address}
    if (given := target.text("Input")) is not None:
        payload["input"] = _input(given, warnings, is_api_call=":aws-sdk:" in address)
    function = _function_of(target.get("Arn"), payload.get("input"))
    if function is None:
        return TargetJob(queue, payload, single_run(attempts))
    return TargetJob(queue, payload, _function_limits(function, export), _count(function.concurrency, "reserved concurrency", export))


def _task_attempts(target: JsonFieldReader, export: str) -> int:
    attempts = None
    for member in ("BatchParameters", "EcsParameters"):
        task = require_object(target.get(member), target.where(member), export)
        require_value(task.get("TaskCount"), target.where(f"{member}.TaskCount"), export)
        fields.TASK.check(task.value, target.where(member))
        attempts = attempts or _count(
            require_object(task.get("RetryStrategy"), "RetryStrategy", export).get("Attempts"), "Attempts", export
        )
    return attempts_of((attempts or 1) - 1, "RetryStrategy")


def _count(value: Any, name: str, export: str) -> int | None:
    return JsonFieldReader({name: require_all(value, name, export)}).count(name)


def _function_of(arn: Any, sent: Any) -> LambdaSettings | None:
    """Return the settings of the Lambda function that a target invokes asynchronously, or None if it does something else."""
    if isinstance(arn, UnresolvedTemplateValue):
        if arn.function is not None:
            return arn.function
        arn = arn.pattern
    is_event = arn.endswith(":aws-sdk:lambda:invoke") and isinstance(sent, dict) and sent.get("InvocationType") == "Event"
    return LambdaSettings() if is_event or _LAMBDA_ARN.match(arn) else None


def _function_limits(function: LambdaSettings, export: str) -> dict[str, Any]:
    retries = _count(function.retries, "the function's maximum of retries", export)
    delays_s = list(_LAMBDA_DELAYS_S[:retries])
    # A function that works never reaches its timeout, so Lambda's own limit can stand for one that the file does not settle.
    timeout_s = None if isinstance(function.timeout_s, UnresolvedTemplateValue) else _count(function.timeout_s, "timeout", export)
    return {"retry": {"delays_s": delays_s} if delays_s else {"max_attempts": 1}, "timeout_s": timeout_s or _LAMBDA_TIMEOUT_S_MAX}


def _address_and_queue(target: JsonFieldReader, export: str, warnings: list[str]) -> tuple[str, str]:
    """Return the ARN of an EventBridge target, and the name of the queue for its jobs.

    In a template, the ARN is usually only known at deploy time. In that case, return the target's name instead of the ARN, and append a
    warning.
    """
    arn = target.get("Arn")
    if isinstance(arn, UnresolvedTemplateValue):
        has_resource = arn.pattern.startswith("arn:") and arn.pattern.count(":") >= 5
        name = arn.resource or (target_name(arn.pattern) if has_resource else GAP)
        if name and GAP not in name:
            warnings.append("the target's ARN is only known at deploy time, so the payload has the target's name instead")
            return name, valid_name(name)
    require_value(arn, target.where("Arn"), export)
    text = target.needed_text("Arn")
    return text, valid_name(target_name(text))


def _input(text: str, warnings: list[str], *, is_api_call: bool) -> Any:
    """Convert a target's `Input` for the payload: parse it if it is JSON, keeping numbers exact, and otherwise return the text."""
    if "<aws.scheduler." in text:
        warnings.append(
            "EventBridge substitutes <aws.scheduler...> placeholders, but wheelsched passes them unchanged; "
            "use the job's scheduled_for, attempt and idempotency_key instead"
        )
    try:
        value = load_one_json(text, allow_repeats=True)
    except TextFileReadError as error:
        if _VARIABLES.search(text):
            what = "Input has environment variables, but is not JSON, so their values cannot be left out"
            raise ImportEntryRejected(what, "make it JSON, with each placeholder in quotes") from None
        if text.lstrip().startswith(("{", "[")):
            warnings.append(f"Input is {error.what}, so it is passed as text")
        return text
    reject_repeated_keys(value, None)
    if names := _remove_variable_values(value, is_api_call=is_api_call):
        warnings.append(f"the values of variables are not stored, so set them on the worker: {', '.join(names)}")
    return value


def _remove_variable_values(sent: Any, *, is_api_call: bool) -> list[str]:
    """Remove the values from the environments in an input, and return the variables' names.

    Any input may have the overrides of ECS, Batch or CodeBuild. Another `environment` is the application's own data, unless the input is
    a request to an AWS API.
    """
    overrides = _members_named(walk(sent), "containeroverrides")
    environments = _members_named(walk(sent if is_api_call else overrides), "environment")
    environments += _members_named(walk(sent), "environmentvariablesoverride")
    if is_api_call:
        environments += _members_named(walk(sent), "environmentvariables") + _members_named(environments, "variables")
    names = []
    for environment in environments:
        if isinstance(environment, dict):
            mapped = [name for name, value in environment.items() if isinstance(value, str)]
            environment.update(dict.fromkeys(mapped))
            names += mapped
        for variable in environment if isinstance(environment, list) else ():
            if isinstance(variable, dict):
                names += [str(name) for name in _members_named([variable], "name")]
                for key in ("value", "Value"):
                    variable.pop(key, None)
    return names


def _members_named(values: Iterable[Any], name: str) -> list[Any]:
    return [member for one in values if isinstance(one, dict) for key, member in one.items() if key.lower() == name]


def target_name(arn: str) -> str:
    """Derive a queue name from a target's ARN: the name of its function, queue or state machine.

    A universal target, which calls an AWS API directly, gives its service and action, such as `sqs-sendMessage`.
    """
    parts = arn.split(":", 5)
    if len(parts) < 6:
        return DEFAULT_QUEUE
    resource = parts[5]
    if parts[2] == "scheduler" and resource.startswith("aws-sdk:"):
        return resource.removeprefix("aws-sdk:").replace(":", "-")
    pieces = re.split(r"[:/]", resource)
    # A function's resource is `function:NAME:VERSION`; most others end with their name.
    return pieces[1] if parts[2] == "lambda" and len(pieces) > 1 else pieces[-1]

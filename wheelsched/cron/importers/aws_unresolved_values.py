"""Placeholders for the values that an AWS template leaves open until deployment.

Resolving a template never fails on such a value. It becomes an `UnresolvedTemplateValue`, which is a problem only if a schedule depends on
it.
"""

from __future__ import annotations

import difflib
import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

from wheelsched.core import exact_json
from wheelsched.core.json_documents import LineTrackingDict
from wheelsched.core.yaml_documents import json_scalar
from wheelsched.cron.importers.plan import ImportEntryRejected
from wheelsched.cron.importers.typed_fields import JsonFieldReader, quoted

GAP: Final = "\0"
STEPS_MAX: Final = 1_000_000

_OTHER_NUMBER: Final = re.compile(r"[+-]?(?:0[xXoObB][0-9a-fA-F_]+|[0-9][0-9_]*(?:(?::[0-5]?[0-9])+|\.[0-9_]*)?|\.[0-9]+|\.inf)|\.nan")
_DATE: Final = re.compile(r"[0-9]{4}-[0-9]{2}-[0-9]{2}(?:[Tt ][0-9]{1,2}:[0-9]{2}:[0-9]{2}.*)?")
_SCHEDULE_KEYS: Final = ("Schedule", "ScheduleExpression", "Recurrence")
_FREE_FORM_KEYS: Final = ("Environment", "environment", "Tags", "tags", "Metadata", "Definition", "definition", "DefinitionBody")


@dataclass(frozen=True, slots=True)
class LambdaSettings:
    """What a template says about a Lambda function's runs. Each value is as written, so it may be None, invalid or unresolved."""

    timeout_s: Any = None
    retries: Any = None
    concurrency: Any = None


@dataclass(frozen=True, slots=True)
class UnresolvedTemplateValue:
    """A placeholder for a value in an AWS template that cannot be determined from the file, such as a deployment parameter.

    `cause` says why. In an error message it follows the property's name, as in "depends on the parameter Stage, ...".
    `remedy` says how to fix the file, if the file is wrong. If it is empty, the user is advised to export the deployed schedules instead.
    `pattern` is the value as a partly known string, with the marker `GAP` in place of each unknown part.
    `resource` is the resource's name, if the value is the ARN of a resource. `function` is set if that is a Lambda function.
    """

    cause: str
    remedy: str = ""
    line: int | None = None
    pattern: str = GAP
    resource: str | None = None
    function: LambdaSettings | None = None

    @classmethod
    def deployed(cls, what: str, *, resource: str | None = None, function: LambdaSettings | None = None) -> UnresolvedTemplateValue:
        return cls(f"depends on {what}, which is only known at deploy time", resource=resource, function=function)

    def rejection(self, path: str, export: str) -> ImportEntryRejected:
        return ImportEntryRejected(f"{path}{f' (line {self.line})' if self.line else ''} {self.cause}", self.remedy or export)


class AmbiguousYamlScalar(str):
    """An unquoted scalar such as `010` or `12:30`, which YAML parsers read in different ways."""


class UnquotedYamlDate(str):
    """An unquoted date, which some YAML parsers rewrite as a full timestamp."""


def template_scalar(text: str) -> Any:
    value = json_scalar(text)
    if isinstance(value, str) and _OTHER_NUMBER.fullmatch(text):
        return AmbiguousYamlScalar(text)
    return UnquotedYamlDate(text) if isinstance(value, str) and _DATE.fullmatch(text) else value


class AwsTemplateExpansionBudget:
    """A limit on the work of resolving one template, because nested references can multiply a value many times."""

    def __init__(self) -> None:
        self._left = STEPS_MAX

    def spend(self, value: Any) -> None:
        self._left -= 1 + (len(value) // 16 if isinstance(value, str) else 0)
        if self._left < 0:
            raise ImportEntryRejected(f"the file's references expand to more than {STEPS_MAX:,} values", "use fewer of them")


def walk(value: Any) -> Iterator[Any]:
    """Yield a value and everything in it, outer values first."""
    pending = [value]
    for one in pending:
        yield one
        if isinstance(one, dict | list):
            pending.extend(one.values() if isinstance(one, dict) else one)


def mark_repeated_keys(document: Any) -> None:
    """Find the keys in `document` that appear twice with different values, and replace each one's value with an `UnresolvedTemplateValue`
    placeholder.

    The repetition is then reported only if the importer uses that value.
    """
    for one in walk(document):
        for repeated in one.repeated if isinstance(one, LineTrackingDict) else ():
            if repeated.differs:
                first = f", first on line {repeated.first_line}" if repeated.first_line else ""
                one[repeated.key] = UnresolvedTemplateValue(f"appears twice{first}", "remove or rename one", repeated.line)


def line_of(parent: Any, key: str, default: int) -> int:
    return parent.lines.get(key, default) if isinstance(parent, LineTrackingDict) else default


def map_members(value: dict[str, Any], resolve: Callable[[Any], Any]) -> LineTrackingDict:
    """Return a copy of a mapping with `resolve` applied to each value, keeping the line numbers of its keys."""
    found = LineTrackingDict(getattr(value, "line", None))
    for key, member in value.items():
        resolved, line = resolve(member), line_of(value, key, 0) or None
        if isinstance(resolved, UnresolvedTemplateValue) and not (resolved.remedy and resolved.line):
            resolved = replace(resolved, line=line or resolved.line)
        found.put(key, resolved, line)
    return found


def joined(parts: Sequence[Any]) -> str | UnresolvedTemplateValue:
    """Concatenate strings and numbers. If a part is unresolved, return an `UnresolvedTemplateValue` whose `pattern` has the known parts."""
    texts, first = [], None
    for part in parts:
        if isinstance(part, UnresolvedTemplateValue):
            if part.remedy:
                return part
            first = first or part
            texts.append(part.pattern)
        elif part is None or isinstance(part, dict | list):
            return UnresolvedTemplateValue(f"puts {quoted(part)} into a string", "use a string or a number there")
        elif isinstance(part, AmbiguousYamlScalar):
            return _ambiguous(part)
        else:
            texts.append(part if isinstance(part, str) else exact_json.write(part))
    text = "".join(texts)
    if first is None:
        return text
    return first if text == GAP else replace(first, pattern=text, resource=None, function=None)


def _ambiguous(text: str) -> UnresolvedTemplateValue:
    return UnresolvedTemplateValue(
        f"has the unquoted value {text[:60]}, which YAML parsers read in different ways", "quote it, or write a plain number"
    )


def require_value(value: Any, path: str, export: str) -> Any:
    """Return the value, or raise `ImportEntryRejected` if it is an `UnresolvedTemplateValue`. Values nested in it are not checked.

    `path` names the value in the message, and `export` is the advice on how to get its deployed value.
    """
    if isinstance(value, UnresolvedTemplateValue):
        raise value.rejection(path, export)
    return value


def require_all(value: Any, path: str, export: str, *, allow_dates: bool = True) -> Any:
    """Return a template value after checking that it and everything nested in it is known.

    Raise `ImportEntryRejected` if any part is `UnresolvedTemplateValue`, or is an unquoted number that YAML parsers read in different ways.
    Unquoted dates are rejected too if `allow_dates` is false. `path` names the value in the message, and `export` is advice on how to get
    its deployed value.
    """
    for one in walk(value):
        is_ambiguous = isinstance(one, AmbiguousYamlScalar) or (isinstance(one, UnquotedYamlDate) and not allow_dates)
        require_value(_ambiguous(one) if is_ambiguous else one, path, export)
    return value


def require_object(value: Any, path: str, export: str) -> JsonFieldReader:
    """Wrap a mapping from a template in a `JsonFieldReader`. None counts as an empty mapping.

    Raise `ImportEntryRejected` if the value cannot be determined from the file, or is not a mapping.
    """
    if not isinstance(require_value(value, path, export), dict | None):
        raise ImportEntryRejected(f"{path} is {quoted(value)}, not a mapping", "check its indentation")
    return JsonFieldReader({} if value is None else value)


def check_members(item: JsonFieldReader, *known: str) -> None:
    """Raise `ImportEntryRejected` if the object has a property that is not in `known`. It may be a typo, and ignoring it would change the
    schedule.
    """
    for name in item.others(*known):
        spellings = {one.lower(): one for one in known}
        close = difflib.get_close_matches(name[:60].lower(), spellings, 1, 0.8)
        line = line_of(item.value, name, 0)
        raise ImportEntryRejected(
            f"{item.where(name[:60])}{f' (line {line})' if line else ''} is not a known field here",
            f"did you mean {spellings[close[0]]}?" if close else "check its spelling and indentation",
        )


def mentions_schedule(value: Any) -> bool:
    """Return whether anything in a template value looks like a schedule. Free-form data, such as environment variables, is ignored."""
    pending = [value]
    for one in pending:
        if isinstance(one, dict):
            if any(one.get(key) for key in _SCHEDULE_KEYS):
                return True
            pending.extend(member for key, member in one.items() if key not in _FREE_FORM_KEYS)
        elif isinstance(one, list):
            pending.extend(one)
        elif isinstance(one, str) and re.fullmatch(r"(?:cron\(.* .*|rate\([0-9]+ \w+)\)", one[:300]):
            return True
    return False

"""Resolve the `${...}` variables of a Serverless Framework file.

Only `${self:...}` and literal fallbacks can be resolved from the file alone. Any other variable becomes an `UnresolvedTemplateValue`.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Any, Final

from wheelsched.core.yaml_documents import json_scalar
from wheelsched.cron.importers.aws_unresolved_values import AwsTemplateExpansionBudget, UnresolvedTemplateValue, joined, map_members

# `${AWS::Region}` and `${Queue.Arn}` name no source; they belong to CloudFormation's `Fn::Sub`.
_START: Final = re.compile(r"(\\?)\$\{(?=\s*(?:[A-Za-z][\w.-]*(?::(?!:)|\()|\$\{))")
_QUOTED: Final = re.compile(r"'[^']*'|\"[^\"]*\"")
_TOKEN: Final = re.compile(rf"{_QUOTED.pattern}|[{{}}(),]")
# The command line overrides these.
_OPTIONS: Final = ("provider.stage", "provider.region")


class ServerlessVariableResolver:
    """A resolver for the `${...}` variables in one Serverless Framework file."""

    def __init__(self, service: Mapping[str, Any]) -> None:
        self._service = service
        self._budget = AwsTemplateExpansionBudget()
        self._open: set[str] = set()

    def resolve(self, value: Any) -> Any:
        """Return `value` with every `${...}` variable in it substituted. A variable that the file does not determine becomes
        `UnresolvedTemplateValue`.
        """
        self._budget.spend(value)
        if isinstance(value, dict):
            return map_members(value, self.resolve)
        if isinstance(value, list):
            return [self.resolve(one) for one in value]
        if not isinstance(value, str) or not _START.search(value):
            return value
        parts = [part for part in self._parts(value) if part != ""]
        return parts[0] if len(parts) == 1 else joined(parts)

    def _parts(self, text: str) -> Iterator[Any]:
        at = 0
        while start := _START.search(text, at):
            yield text[at : start.start()]
            if start[1]:
                yield "${"
                at = start.end()
                continue
            sources, at = _split(text, start.end())
            if not sources:
                yield UnresolvedTemplateValue("has a variable without its closing brace", "add the }")
                return
            yield self._first_value(sources, text[start.start() : at])
        yield text[at:]

    def _first_value(self, sources: list[str], variable: str) -> Any:
        for source in sources:
            if (value := self._value(source)) is not None:
                return value
        return UnresolvedTemplateValue(f"uses {variable[:80]}, which the file does not define", "define it, or give it a default")

    def _value(self, source: str) -> Any:
        if _QUOTED.fullmatch(source):
            return self.resolve(source[1:-1])
        if source.startswith("${"):
            return self.resolve(source)
        if source.startswith("self:"):
            path = joined([self.resolve(source.removeprefix("self:").strip())])
            return UnresolvedTemplateValue(path.cause, path.remedy) if isinstance(path, UnresolvedTemplateValue) else self._look_up(path)
        if source.startswith("file("):
            return UnresolvedTemplateValue(f"depends on ${{{source[:80]}}}, which is in another file")
        if re.fullmatch(r"true|false|null|-?(?:0|[1-9][0-9]{0,17})(?:\.[0-9]{1,17})?", source):
            return json_scalar(source)
        return UnresolvedTemplateValue.deployed(f"${{{source.partition(',')[0][:80]}}}")

    def _look_up(self, path: str) -> Any:
        if path in _OPTIONS:
            return UnresolvedTemplateValue.deployed(f"the {path.removeprefix('provider.')}")
        if path in self._open:
            return UnresolvedTemplateValue(f"uses ${{self:{path[:80]}}}, which refers to itself", "remove the cycle")
        self._open.add(path)
        try:
            value: Any = self._service
            is_resolved = False
            for key in path.split(".") if path else ():
                if isinstance(value, str) and not is_resolved:
                    value, is_resolved = self.resolve(value), True
                if isinstance(value, UnresolvedTemplateValue):
                    return UnresolvedTemplateValue(value.cause, value.remedy, value.line)
                if isinstance(value, list):
                    value = {str(index): one for index, one in enumerate(value)}
                value = value.get(key) if isinstance(value, dict) else None
            return value if is_resolved else self.resolve(value)
        finally:
            self._open.remove(path)


def _split(text: str, start: int) -> tuple[list[str], int]:
    """Split the content of a `${a, b}` variable, which begins at `start`, into its comma-separated alternatives.

    Return them with the index after the closing brace. The list is empty if that brace is missing.
    """
    sources, depth = [], 0
    for token in _TOKEN.finditer(text, start):
        if depth == 0 and token[0] in (",", "}"):
            sources.append(text[start : token.start()].strip())
            start = token.end()
            if token[0] == "}":
                return sources, start
        else:
            depth += (token[0] in ("{", "(")) - (token[0] in ("}", ")"))
    return [], len(text)

"""List what a release offered and a later tree lacks. `record.py` explains the notation.

The text of each break has one name in backticks, which is the name that its upgrade step must give.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

Surface = dict[str, Any]
SECTIONS = ("names", "commands", "worker_arguments", "json", "settings", "metrics", "routes", "outbox", "django", "chart", "typescript")
# The part of an entry's name that an upgrade step must give, if it is not the whole name. A line of `json` starts with its command.
SHORT_NAMES = dict.fromkeys(("names", "django", "typescript"), r"\w+$") | {"json": r"^[a-z-]+( [a-z][a-z-]*)?"}
MEMBER = re.compile(
    r"(?P<kind>async )?(?:\((?P<parameters>.*?)\))?(?: -> (?P<returned>[^:=]*))? ?(?:: (?P<held>[^=]*))?(?: = (?P<value>.*))?"
)
TYPE_WORDS = {"optional", "null", "string", "number", "boolean", "str", "int", "bool", "list", "dict", "counter", "gauge", "histogram"}
PARAMETER = re.compile(r"(?P<name>[-\w]+)(?P<required>!?)(?P<repeatable>\+?)(?P<value>=?)(?P<choices>.*)")


def breaks(old: Surface, new: Surface) -> list[str]:
    """Compare the sections that `new` has."""
    found = []
    comparisons = {"names": Python(old, new).member, "commands": command, "routes": Http(old, new).route}
    if "typescript" in new:
        new = new | {"typescript": new["typescript"] | {f"*.{name.rpartition('.')[2]}": "" for name in new["typescript"]}}
    for section in SECTIONS:
        for name, entry in old.get(section, {}).items() if section in new else ():
            problems = comparisons.get(section, words)(entry, new[section][name]) if name in new[section] else [" is gone"]
            found += (f"{section}: {about(name, problem, SHORT_NAMES.get(section, '.+'))}" for problem in problems)
    for name, column in new.get("outbox", {}).items() if "outbox" in old else ():
        if name not in old["outbox"] and "null" not in column.split():
            found.append(f"outbox: the new column `{name}` must allow null, because producers of the release do not fill it")
    return found


def about(place: str, problem: str, short_name: str = r"[\w-]+$") -> str:
    """Put `place` before a problem. If the problem names nothing, the place's short name goes in backticks."""
    return (place if "`" in problem else re.sub(short_name, r"`\g<0>`", place, count=1)) + problem


def words(old: str, new: str) -> Iterator[str]:
    for word in old.split():
        if word not in new.split():
            is_name = re.fullmatch(r'[\w."-]+', word) and word not in TYPE_WORDS
            yield about(f" lacks {word}", "", r'[\w-]+(?="?$)') if is_name else f" lacks {word}"


class Python:
    """Compares types by their members, so a class may move or be renamed if no public name refers to it."""

    def __init__(self, old: Surface, new: Surface) -> None:
        self._old, self._new = old["types"], new.get("types")
        self._compared: dict[tuple[str, str], list[str]] = {}

    def member(self, old_text: str, new_text: str) -> Iterator[str]:
        old, new = MEMBER.fullmatch(old_text), MEMBER.fullmatch(new_text)
        if old["value"] not in (None, new["value"]):
            yield f" is no longer {old['value']}"
        if old["parameters"] is not None:
            if new["parameters"] is None or old["kind"] != new["kind"]:
                yield " is no longer a coroutine function" if old["kind"] else " is no longer a plain function"
                return
            yield from signature(old["parameters"].split(), new["parameters"].split())
        for part, prefix in (("returned", "()"), ("held", "")):
            for name in (old[part] or "").split():
                candidates = [self._type(name, candidate) for candidate in (new[part] or "").split()]
                yield from (prefix + problem for problem in min(candidates, key=len, default=[f" no longer gives a {name}"]))

    def _type(self, old_name: str, new_name: str) -> list[str]:
        if (old_name, new_name) not in self._compared:
            self._compared[old_name, new_name] = []  # a type may refer to itself
            self._compared[old_name, new_name] = list(self._members(self._old[old_name], self._new[new_name]))
        return self._compared[old_name, new_name]

    def _members(self, old: dict[str, str], new: dict[str, str]) -> Iterator[str]:
        for name, member in old.items():
            if name not in new:
                yield f".`{name}` is gone"
            else:
                yield from (about(f".{name}", problem) for problem in (words if name == "(bases)" else self.member)(member, new[name]))


def signature(old: list[str], new: list[str]) -> Iterator[str]:
    """Find the calls that `old` accepts and `new` rejects."""
    old_positional, new_positional = positional(old), positional(new)
    for index, name in enumerate(old_positional):
        if index >= len(new_positional) or name not in ("_", new_positional[index]):
            yield f" no longer takes `{name}` as argument {index + 1}"
    for word in old:
        name = word.rstrip("=")
        if name not in ("*", "_", *old_positional) and name not in new and f"{name}=" not in new:
            yield f" no longer takes `{name}`"
    for index, word in enumerate(new):
        is_same_position = index < min(len(old_positional), len(new_positional)) and not old[index].endswith("=")
        if not word.endswith("=") and not word.startswith("*") and word not in old and not is_same_position:
            yield f" now requires `{word}`"


def positional(words: list[str]) -> list[str]:
    end = next((index for index, word in enumerate(words) if word.startswith("*")), len(words))
    return [word.rstrip("=") for word in words[:end]]


def command(old_text: str, new_text: str) -> Iterator[str]:
    old, new = command_parameters(old_text), command_parameters(new_text)
    for name, was in old.items():
        now = new.get(name)
        if now is None or now["value"] != was["value"]:
            yield f" no longer takes `{was['name']}`"
            continue
        if was["repeatable"] and not now["repeatable"]:
            yield f" no longer takes `{was['name']}` more than once"
        if now["choices"] and not set(was["choices"].split("|")) <= set(now["choices"].split("|")):
            yield f" takes fewer values for `{was['name']}`"
    yield from (
        f" now requires `{now['name']}`" for name, now in new.items() if now["required"] and not (name in old and old[name]["required"])
    )


def command_parameters(text: str) -> dict[str | int, re.Match[str]]:
    """Index options by name and arguments by position."""
    parameters = [PARAMETER.fullmatch(word) for word in text.split()]
    options = {each["name"]: each for each in parameters if each["name"].startswith("-")}
    return options | dict(enumerate(each for each in parameters if each["name"] not in options))


class Http:
    """Compares models by their fields, so a model may be renamed."""

    def __init__(self, old: Surface, new: Surface) -> None:
        self._old, self._new = old["models"], new.get("models")
        self._compared: dict[tuple[str, str, bool], list[str]] = {}

    def route(self, old: dict[str, str], new: dict[str, str]) -> Iterator[str]:
        for is_request in (True, False):
            parts = [{name: field for name, field in route.items() if name.isdigit() != is_request} for route in (old, new)]
            yield from self._fields(*parts, is_request)

    def _fields(self, old: dict[str, str], new: dict[str, str], is_request: bool) -> Iterator[str]:
        for name, field in old.items():
            if name not in new:
                yield about(f" > {name}", " is gone")
            else:
                yield from (about(f" > {name}", problem) for problem in self._field(field.split(), new[name].split(), is_request))
        if is_request:
            yield from (about(f" now requires {name}", "") for name, field in new.items() if "!" in field and "!" not in old.get(name, ""))

    def _field(self, old: list[str], new: list[str], is_request: bool) -> Iterator[str]:
        if is_request and new in ([], ["!"]):  # any JSON is accepted
            return
        for word in old:
            if word.startswith("#"):
                candidates = [self._model(word[1:], each[1:], is_request) for each in new if each.startswith("#")]
                yield from min(candidates, key=len, default=[f" is no longer a {word[1:]}"])
            elif word == "string" and not is_request and any(each.startswith("=") for each in new):
                continue  # a response is still a string if the document now lists its values
            elif word not in ("!", *new) and not (word.startswith("=") and "string" in new) and (is_request or word != "null"):
                yield f" can no longer be `{word[1:]}`" if word.startswith("=") else f" can no longer be {word}"

    def _model(self, old_name: str, new_name: str, is_request: bool) -> list[str]:
        key = old_name, new_name, is_request
        if key not in self._compared:
            self._compared[key] = []  # a model may refer to itself
            self._compared[key] = list(self._fields(self._old[old_name], self._new[new_name], is_request))
        return self._compared[key]

"""Replace the recording in this folder with the documented names of the installed release: python -m tests.public.record

A Python member is written as `async (a b= * c=) -> Returned : Held`. `=` marks an optional parameter, `Returned` names the types in the
result of a call, and `Held` names the types in the value of an attribute. Each of these types has an entry of its own.
"""

from __future__ import annotations

import argparse
import contextlib
import dataclasses
import enum
import importlib.util
import inspect
import io
import json
import os
import pkgutil
import re
import subprocess
import sys
import tempfile
import typing
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click
import msgspec

import wheelsched
from tests.public.deployed import describe_deployed
from tests.public.documented import describe_guides, documented, documented_typescript
from tests.public.typescript import describe_typescript
from wheelsched.worker.options import add_arguments

FOLDER = Path(__file__).parent
MODULES = ("client", "worker", "outbox", "testing", "webhooks", "core.errors", "celery")
# Public names in modules that are otherwise internal.
SINGLE_NAMES = ("worker.command.run_worker", "worker.options.add_arguments", "worker.options.WorkerOptions")
# Settings refer to these by name, so only their paths are public.
IMPORT_PATHS = ("celery.transport.Transport",)
PROTOCOLS = {"__call__", "__iter__", "__len__", "__getitem__", "__enter__", "__exit__", "__aenter__", "__aexit__"}
# The SDK's own classes are described whole. Of any other class, only a record's fields are public.
SDK = tuple(f"wheelsched.{module}" for module in MODULES)
# Classes that set attributes in their constructors which are themselves part of the API, such as `client.jobs`.
INSTANTIATED = ("AsyncClient", "Client", "App", "TestNode")


def recording(folder: Path = FOLDER) -> dict[str, Any]:
    (path,) = folder.glob("*.json")
    return json.loads(path.read_text(encoding="utf-8"))


def describe() -> dict[str, Any]:
    """Describe everything that a program can depend on, except the TypeScript SDK, which needs Node.js."""
    commands = {"commands": describe_commands(), "worker_arguments": describe_worker_arguments()}
    return {**describe_python(), **commands, **describe_running_node(), **describe_deployed()}


# Python


def describe_python() -> dict[str, Any]:
    types = Types()
    names = {}
    for name in MODULES:
        if not importlib.util.find_spec(f"wheelsched.{name}"):
            continue
        module = importlib.import_module(f"wheelsched.{name}")
        for member in exported(module):
            value = getattr(module, member)
            names[f"{name}.{member}"] = types.member(value) + (f" = {value!r}" if isinstance(value, int | str) else "")
    for name in (*SINGLE_NAMES, *IMPORT_PATHS):
        with contextlib.suppress(ImportError, AttributeError):  # The comparison reports a documented name that is gone.
            value = pkgutil.resolve_name(f"wheelsched.{name}")
            names[name] = types.member(value) if name in SINGLE_NAMES else ""
    return {"names": names, "types": dict(sorted(types.found.items()))}


def exported(module: Any) -> list[str]:
    """Return `__all__`, or else the public names that the module defines."""
    defined = re.findall(r"^(?:class |def |async def )?([A-Za-z]\w*)(?:\(|:| =)", inspect.getsource(module), re.MULTILINE)
    return sorted(name for name in set(getattr(module, "__all__", defined)) if hasattr(module, name))


class Types:
    """The members of every class that a public name leads to."""

    def __init__(self) -> None:
        self.found: dict[str, dict[str, str]] = {}

    def member(self, value: Any) -> str:
        if isinstance(value, property):
            return self._held(self._in_result(value.fget))
        if inspect.isclass(value):
            return f"{parameters(value)} {self._held([value])}"
        if inspect.isroutine(value):
            return self._call(value)
        held = self._held([type(value)], value)
        return f"{self._call(value.__call__)} {held}".strip() if held and callable(value) else held

    def _call(self, function: Any) -> str:
        returned = " ".join(self._add(cls) for cls in self._in_result(function) if is_public(cls))
        return ("async " if inspect.iscoroutinefunction(function) else "") + parameters(function) + (f" -> {returned}" if returned else "")

    def _held(self, classes: list[type], instance: Any = None) -> str:
        held = " ".join(self._add(cls, instance) for cls in classes if is_public(cls))
        return f": {held}" if held else ""

    def _in_result(self, function: Any) -> list[type]:
        function = inspect.unwrap(function)
        return classes_in(getattr(function, "__annotations__", {}).get("return"), getattr(function, "__globals__", {}))

    def _add(self, cls: type, instance: Any = None) -> str:
        name = f"{cls.__module__.removeprefix('wheelsched.')}.{cls.__name__}"
        if name not in self.found:
            self.found[name] = {}  # a type may refer to itself
            self.found[name] = dict(sorted(self._members(cls, instance)))
        return name

    def _members(self, cls: type, instance: Any) -> Iterator[tuple[str, str]]:
        if issubclass(cls, enum.Enum):
            yield from ((name, "") for name in cls.__members__)
            return
        is_sdk = cls.__module__.startswith(SDK)
        instance = cls() if cls.__name__ in INSTANTIATED else instance
        members: dict[str, str] = {}
        for base in reversed([base for base in cls.__mro__ if base.__module__.startswith("wheelsched")]):
            if is_sdk:
                members |= dict.fromkeys(assigned_attributes(base), "")
            for name, value in vars(base).items():
                if is_offered(name) and (isinstance(value, property) or (is_sdk and inspect.isroutine(value))):
                    members[name] = self.member(bound(cls, name))
                elif is_offered(name) and is_sdk:
                    members[name] = ""
            for name, annotation in inspect.get_annotations(base).items():
                if is_offered(name):
                    members[name] = self._held(classes_in(annotation, vars(sys.modules[base.__module__])))
        members |= {name: self.member(value) for name, value in getattr(instance, "__dict__", {}).items() if is_offered(name)}
        if issubclass(cls, BaseException):
            members["(bases)"] = " ".join(base.__name__ for base in cls.__mro__[1:-2])
            members |= {name: f" = {getattr(cls, name)!r}" for name in ("code", "status") if hasattr(cls, name)}
        yield from members.items()


def is_offered(name: str) -> bool:
    return not name.startswith("_") or name in PROTOCOLS


def is_public(cls: type) -> bool:
    if not cls.__module__.startswith("wheelsched.") or cls.__module__ == "wheelsched.core.settings":  # settings have their own section
        return False
    is_frozen = dataclasses.is_dataclass(cls) and cls.__dataclass_params__.frozen
    return cls.__module__.startswith(SDK) or is_frozen or issubclass(cls, msgspec.Struct | enum.Enum | tuple)


def bound(cls: type, name: str) -> Any:
    """Return a member as an instance has it, so that a method's signature lacks `self`."""
    value = inspect.getattr_static(cls, name)
    return value.__get__(object()) if inspect.isfunction(value) or inspect.iscoroutinefunction(value) else getattr(cls, name)


def assigned_attributes(cls: type) -> list[str]:
    constructor = vars(cls).get("__init__")
    if not inspect.isfunction(constructor) or dataclasses.is_dataclass(cls):
        return []
    return re.findall(r"^ +self\.([a-z]\w*)(?::[^=\n]+)? = ", inspect.getsource(constructor), re.MULTILINE)


def classes_in(annotation: Any, namespace: dict[str, Any]) -> list[type]:
    if isinstance(annotation, str):
        parts = [namespace[word] for word in re.findall(r"(?<![.\w\"])[A-Za-z_]\w*", annotation) if word in namespace]
    elif inspect.isclass(annotation) and not typing.get_args(annotation):
        return [annotation]
    else:
        parts = [typing.get_origin(annotation), *typing.get_args(annotation)] if typing.get_args(annotation) else []
    return list(dict.fromkeys(cls for part in parts if not isinstance(part, str) for cls in classes_in(part, namespace)))


def parameters(function: Any) -> str:
    """Write a signature. `**options: Unpack[SomeTypedDict]` is written as the keywords that it stands for."""
    if typing.is_typeddict(function):
        return f"({' '.join(['*', *keywords_of(function)])})"
    try:
        signature = inspect.signature(function)
    except ValueError:  # an exception class without a constructor of its own
        return "(*args)"
    words: list[str] = []
    for parameter in signature.parameters.values():
        unpacked = re.fullmatch(r"Unpack\[(\w+)\]", str(parameter.annotation))
        if (parameter.kind is parameter.KEYWORD_ONLY or unpacked) and not any(word.startswith("*") for word in words):
            words.append("*")
        if unpacked:
            owner = inspect.unwrap(function.__init__ if inspect.isclass(function) else function)
            words += keywords_of(owner.__globals__[unpacked[1]])
        elif parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
            words.append("*args" if parameter.kind is parameter.VAR_POSITIONAL else "**")
        else:
            name = "_" if parameter.kind is parameter.POSITIONAL_ONLY else parameter.name
            words.append(name + ("" if parameter.default is parameter.empty else "="))
    return f"({' '.join(words)})"


def keywords_of(typed_dict: Any) -> list[str]:
    return [name + ("" if name in typed_dict.__required_keys__ else "=") for name in typed_dict.__annotations__]


# Commands


def describe_commands() -> dict[str, str]:
    """Write parameters as `ARGUMENT`, `--flag`, `--option=` or `--option=one|other`, with `!` if required and `+` if repeatable."""
    found = {path: find_command(path) for path in sorted(listed_commands(()))}
    return {
        " ".join(("wheelsched", *path)): " ".join(word for parameter in command.params for word in parameter_words(parameter))
        for path, command in found.items()
    }


def hidden_commands_and_flags() -> Iterator[str | tuple[str, str]]:
    for path in listed_commands(()):
        name, command = " ".join(("wheelsched", *path)), find_command(path)
        yield from [name] * command.hidden
        yield from ((name, flag) for each in command.params if getattr(each, "hidden", False) for flag in each.opts)


def describe_worker_arguments() -> dict[str, str]:
    """Map each flag that `add_arguments` adds to the attribute that receives its value."""
    parser = argparse.ArgumentParser(add_help=False)
    add_arguments(parser)
    return {flag: action.dest for action in parser._actions for flag in action.option_strings}


def find_command(path: tuple[str, ...]) -> click.Command | None:
    command: Any = importlib.import_module("wheelsched.cli.main").cli
    for name in path:
        command = command.get_command(click.Context(command), name) if isinstance(command, click.Group) else None
    return command


def listed_commands(path: tuple[str, ...]) -> Iterator[tuple[str, ...]]:
    yield path
    if isinstance(group := find_command(path), click.Group):
        for name in group.list_commands(click.Context(group)):
            yield from listed_commands((*path, name))


def parameter_words(parameter: click.Parameter) -> list[str]:
    marks = ("!" if parameter.required else "") + ("+" if parameter.multiple or parameter.nargs == -1 else "")
    if not isinstance(parameter, click.Option):
        return [f"{parameter.name}".upper() + marks]
    value = "" if parameter.is_flag else "=" + "|".join(getattr(parameter.type, "choices", ()))
    return [name + marks + value for name in (*parameter.opts, *parameter.secondary_opts)]


# What a running node and the commands print

# Each line is run with --json, in this order, unless the release lacks the command. The recording refers to lines by their text, so
# change one only when a release is recorded. A `$NAME` is set in `run_commands`.
SCRIPT = """
version
config check $SETTINGS
doctor -c $SETTINGS
jobs create mail --delay 1h --payload {"to":"ada"} --label team=a
jobs create --from $JOBS
jobs get $WAITING
jobs why $WAITING
jobs list --queue mail
jobs set $WAITING --delay 3h
jobs run $WAITING
jobs cancel $WAITING
jobs cancel --queue mail --dry-run
jobs attempts $DEAD_0
jobs events $DEAD_0
dead-letters list failing
dead-letters errors
jobs redrive $DEAD_0
jobs discard $DEAD_1
dead-letters redrive failing $DEAD_2
dead-letters discard failing --all --yes
queues set mail --max-concurrency 2
queues pause mail
queues resume mail
queues get mail
queues list
schedules create report --queue reports --cron @hourly --zone Europe/Berlin
schedules put poll --queue reports --every 1h
schedules put --from $SCHEDULES
schedules set report --timeout 2m
schedules get report
schedules list
schedules preview @daily
schedules preview @daily --local
schedules run report
schedules backfill report --from 2026-01-01T00:00:00Z --to 2026-01-01T02:00:00Z
schedules runs report
schedules pause report
schedules resume report
schedules delete poll
schedules reload-zones
forecast
top --once
import crontab $CRONTAB
import crontab $CRONTAB --apply
blobs put $CRONTAB
targets list
signing-secrets rotate
signing-secrets show localhost
sinks put log $SINK --queue unused
sinks get log
sinks list
sinks delete log
tenants put shop
tenants get shop
tenants list
tenants delete shop --yes
tokens new
tokens list
audit
cluster status
cluster release
backup $BACKUP
verify $BACKUP
restore $BACKUP -c $SETTINGS
completion bash
"""
FILES = {
    "SETTINGS": "node: {data_dir: $FOLDER/restored}\nhttp: {port: 0}\ncluster: {group_count: 8}\n",
    "JOBS": '{"queue": "mail", "delay_s": 60}\n',
    "SCHEDULES": '{"name": "digest", "cron": "@daily", "job_template": {"queue": "reports"}}\n',
    "CRONTAB": "CRON_TZ=UTC\n30 3 * * * /usr/bin/backup\n",
}


def describe_running_node() -> dict[str, Any]:
    with tempfile.TemporaryDirectory() as folder, running_node(folder) as started:
        url = started["url"]
        return {
            "json": {"dev": keys_of(started), **run_commands(url, folder)},
            "settings": dict.fromkeys(sorted(run_command(["config", "reference"], url)), ""),
            "metrics": describe_metrics(fetch(f"{url}/metrics").decode()),
            **describe_http(json.loads(fetch(f"{url}/openapi.json"))),
        }


@contextlib.contextmanager
def running_node(folder: str) -> Iterator[dict[str, Any]]:
    command = [sys.executable, "-m", "wheelsched.cli", "dev", "--port", "0", "--clock-start", "2026-01-03T04:05:06Z", "--json"]
    environment = {name: value for name, value in os.environ.items() if not name.startswith("WHEELSCHED_")}
    environment["PYTHONPATH"] = str(Path(wheelsched.__file__).parent.parent)
    with subprocess.Popen([*command, "--log-level", "error"], cwd=folder, env=environment, stdout=subprocess.PIPE) as node:
        try:
            yield json.loads(node.stdout.readline())
        finally:
            node.kill()


def fetch(url: str, body: Any = None) -> bytes:
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(url, data, {"Content-Type": "application/json"})
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=60) as response:
        return response.read()


def run_commands(url: str, folder: str) -> dict[str, str]:
    values = {"BACKUP": f"{folder}/backup", "SINK": f"{url}/unused"}
    for name, text in FILES.items():
        values[name] = f"{folder}/{name.lower()}"
        Path(values[name]).write_text(text.replace("$FOLDER", folder), encoding="utf-8")
    values["WAITING"] = json.loads(fetch(f"{url}/v1/jobs", {"queue": "mail", "delay_s": 60}))["job_id"]
    for number in range(4):
        values[f"DEAD_{number}"] = json.loads(fetch(f"{url}/v1/jobs", {"queue": "failing"}))["job_id"]
        (job,) = json.loads(fetch(f"{url}/v1/queues/failing:claim", {"wait_s": 30}))["jobs"]
        fetch(f"{url}/v1/attempts/{job['lease_token']}:complete", {"outcome": "fatal_failure", "error": "it failed"})
    printed = {}
    for line in SCRIPT.strip().splitlines():
        document = run_command([values[word[1:]] if word.startswith("$") else word for word in line.split()], url)
        if document is not None:
            printed[line] = keys_of(document)
    return printed


def run_command(arguments: list[str], url: str) -> Any:
    """Return the JSON document that a command prints, or None if it prints nothing."""
    from unittest import mock

    from wheelsched.cli import main

    with (
        mock.patch.dict(os.environ, WHEELSCHED_URL=url),
        contextlib.redirect_stdout(io.StringIO()) as output,
        contextlib.redirect_stderr(io.StringIO()),
        contextlib.suppress(SystemExit),
    ):
        main([*arguments, "--json"])
    return json.loads(output.getvalue()) if output.getvalue() else None


def keys_of(document: Any) -> str:
    """Write a document's keys, and those of the objects directly below it as `outer.inner`."""

    def walk(value: Any, depth: int) -> Iterator[str]:
        if isinstance(value, list):
            yield from (key for item in value for key in walk(item, depth))
        elif isinstance(value, dict) and depth:
            for name, inner in value.items():
                yield from (name, *(f"{name}.{key}" for key in walk(inner, depth - 1)))

    return " ".join(sorted(set(walk(document, 2))))


def describe_metrics(text: str) -> dict[str, str]:
    """Write each metric's type and labels. A release with a table of its metrics also reveals the labels of those without samples."""
    kinds = dict(re.findall(r"^# TYPE (wheelsched_\w+) (\w+)", text, re.MULTILINE))
    labels: dict[str, set[str]] = {name: set() for name in kinds}
    for name, pairs in re.findall(r"^(wheelsched_\w+)\{(.*)\}", text, re.MULTILINE):
        labels[name if name in kinds else name.rpartition("_")[0]] |= set(re.findall(r'(\w+)="', pairs)) - {"le"}
    with contextlib.suppress(ImportError):
        from wheelsched.runtime.metric_families import PREFIX, SECTIONS

        for family in (family for section in SECTIONS.values() for family in section):
            labels.get(PREFIX + family.name, set()).update(family.labels)
    return {name: " ".join([kinds[name], *sorted(labels[name])]) for name in sorted(kinds)}


def describe_http(document: dict[str, Any]) -> dict[str, Any]:
    """Write routes and models alike, as fields. A field lists its JSON types, `=values` and `#Models`, after a `!` if it is required."""
    routes = {}
    for path, methods in document["paths"].items():
        for method, route in methods.items():
            fields = {f"{each['in']} {each['name']}": field(each["schema"], each["required"]) for each in route.get("parameters", ())}
            messages = {"request": route.get("requestBody")} | {code: body for code, body in route["responses"].items() if code < "300"}
            for name, message in messages.items():
                if message is not None:
                    schemas = [content.get("schema", {}) for content in message.get("content", {}).values()]
                    fields[name] = field({"anyOf": schemas}, name == "request" and message.get("required", False))
            routes[f"{method.upper()} {path}"] = fields
    models = {
        name: {key: field(schema, key in model.get("required", ())) for key, schema in model.get("properties", {}).items()}
        for name, model in sorted(document["components"]["schemas"].items())
    }
    return {"routes": routes, "models": models}


def field(schema: dict[str, Any], is_required: bool) -> str:
    def words(schema: Any) -> Iterator[str]:
        if not isinstance(schema, dict):
            return
        if "$ref" in schema:
            yield "#" + schema["$ref"].rpartition("/")[2]
        elif "enum" in schema:
            yield from (f"={value}" for value in schema["enum"])
        elif "type" in schema:
            yield from [schema["type"]] if isinstance(schema["type"], str) else schema["type"]
        for inner in (*schema.get("anyOf", ()), *schema.get("oneOf", ()), schema.get("items"), schema.get("additionalProperties")):
            yield from words(inner)

    return " ".join(["!"] * is_required + sorted(set(words(schema))))


def write(path: Path) -> None:
    """Write one entry per line, so that the file is short and can be searched."""
    surface = documented(describe(), set(hidden_commands_and_flags())) | {"typescript": documented_typescript(describe_typescript())}
    sections = [
        f'"{title}": {{\n' + ",\n".join(f"{json.dumps(key)}: {json.dumps(value, separators=(',', ':'))}" for key, value in entries.items())
        for title, entries in (surface | {"guides": describe_guides()}).items()
    ]
    for earlier in FOLDER.glob("*.json"):
        earlier.unlink()
    path.write_text("{" + "\n},\n".join(sections) + "\n}}\n", encoding="utf-8")


if __name__ == "__main__":
    if (path := FOLDER / f"{wheelsched.__version__}.json").exists():
        print(f"{path.stem} is already recorded, and its recording never changes")
    else:
        write(path)
        print(f"recorded {Path(wheelsched.__file__).parent} as {path}")

"""Builds the Python reference from the SDK's docstrings. `make generate` writes it.

The page has the exported names and every SDK class that their signatures lead to.
"""

from __future__ import annotations

import importlib
import inspect
import re
import sys
import textwrap
import typing
from collections.abc import Iterator
from typing import Any

from wheelsched.core.errors import WheelschedError

MODULES = {
    "client": "Client",
    "worker": "Worker",
    "outbox": "Outbox",
    "testing": "Testing",
    "webhooks": "Webhooks",
    "core.errors": "Errors",
}
SDK = tuple(f"wheelsched.{name}" for name in MODULES)
# Reachable, but not for users.
OMITTED = {"BY_CODE", "from_problem", "body", "Repeat", "Transport", "Calls", "Kind", "Producer", "Signs", "_Told"}
OMITTED |= {"HandlerTypes", "RetryRules"}
NOT_CONSTRUCTED = {"wheelsched.worker.tasks.task.Task", "wheelsched.worker.attempt.job.Job", "wheelsched.worker.tasks.function.Function"}
HEAD = """\
# Python reference

<!-- This page is generated: edit the SDK's docstrings, and run `make generate`. -->

Every public class and function of the SDK. For examples, see [Jobs](../guides/jobs.md), [Workers](../start/workers.md),
[Schedules](../start/schedules.md) and [Testing](../start/testing.md).
`Seconds` is a number of seconds or a `timedelta`. A timestamp argument is a `datetime` with a time zone, or an
RFC 3339 string. `**options: SomeOptions` accepts the fields of that class as keyword arguments."""


def drawn() -> str:
    paragraphs = [HEAD]
    for name, title in MODULES.items():
        module = importlib.import_module(f"wheelsched.{name}")
        paragraphs += (f"## {title}", f"Import these names from `{module.__name__}`, unless an entry names another module.")
        for heading, value in entries(module):
            paragraphs += (f"### `{heading}`", *describe(heading, value))
            if heading.isidentifier() and not hasattr(module, heading):
                paragraphs.append(f"Defined in `{value.__module__}`.")
    return "\n\n".join(filter(None, paragraphs)) + "\n"


def entries(module: Any) -> Iterator[tuple[str, Any]]:
    """Yield the clients and their resources first, then the other exported names, then the classes that only signatures mention."""
    own = [name for name, value in vars(module).items() if getattr(value, "__module__", None) == module.__name__]
    names = [name for name in getattr(module, "__all__", own) if name not in OMITTED and not name.startswith("_")]
    found = {name: getattr(module, name) for name in sorted(names, key=lambda name: name not in ("AsyncClient", "Client"))}
    if "AsyncClient" in found:
        client = found["AsyncClient"]()
        resources = {f"client.{name}": type(value) for name, value in vars(client).items() if is_sdk(type(value)) and name[0] != "_"}
        found = {"AsyncClient": found["AsyncClient"], "Client": found["Client"], **resources, **found}
    pending = list(found.values())
    while pending:
        for cls in mentioned(pending.pop(0)):
            if cls.__module__.startswith(module.__name__) and cls not in found.values() and not cls.__name__.startswith("_"):
                found[cls.__name__] = cls
                pending.append(cls)
    yield from found.items()


def is_sdk(value: Any) -> bool:
    module = getattr(value, "__module__", None) or ""
    return module.startswith(SDK) and getattr(value, "__name__", "") not in OMITTED


def mentioned(value: Any) -> Iterator[type]:
    """Yield the SDK classes in the annotations of a function or class, and the bases of a class of options."""
    for part in (value, *(member for _, member in members(value))):
        part = part.fget if isinstance(part, property) else part
        annotations = [*inspect.get_annotations(part).values(), *(each.annotation for each in parameters(part))]
        for word in re.findall(r"\w+", " ".join(map(text_of, annotations))):
            if inspect.isclass(cls := vars(sys.modules[part.__module__]).get(word)) and is_sdk(cls):
                yield cls
    yield from (base for base in option_bases(value) if is_sdk(base))


def option_bases(cls: Any) -> list[type]:
    """Return the bases of a TypedDict, which are not in its `__bases__`."""
    return [base for base in cls.__orig_bases__ if typing.is_typeddict(base)] if typing.is_typeddict(cls) else []


def members(cls: Any) -> Iterator[tuple[str, Any]]:
    """Yield the public methods and properties in the order of the source."""
    if inspect.isclass(cls) and cls.__name__ != "Client":  # whose methods are those of AsyncClient
        functions = {name: getattr(value, "fget", value) for name, value in vars(cls).items()}
        names = [
            name
            for name, each in functions.items()
            if inspect.isfunction(inspect.unwrap(each)) and not name.startswith("_") and name not in OMITTED
        ]
        for name in sorted(names, key=lambda name: functions[name].__code__.co_firstlineno):
            yield name, vars(cls)[name]


def is_plain_exception(value: Any) -> bool:
    return inspect.isclass(value) and issubclass(value, BaseException) and not inspect.isfunction(value.__init__)


def parameters(function: Any) -> list[inspect.Parameter]:
    if typing.is_typeddict(function) or is_plain_exception(function):
        return []
    found = [each for each in inspect.signature(function).parameters.values() if each.name not in ("self", "earlier")]
    if hasattr(function, "__struct_fields__"):  # msgspec evaluates annotations, and how they then print depends on Python's version
        written = {key: text for base in function.__mro__[::-1] for key, text in inspect.get_annotations(base).items()}
        return [each.replace(annotation=written[each.name]) for each in found]
    return found


def describe(name: str, value: Any) -> Iterator[str]:
    doc = value.__doc__
    if typing.is_typeddict(value):
        inherited = [base for base in option_bases(value) if not base.__name__.startswith("_")]
        own = [key for key in value.__annotations__ if not any(key in base.__annotations__ for base in inherited)]
        fields = [f"    {key}: {text_of(value.__annotations__[key])}" for key in own]
        bases = ", ".join(base.__name__ for base in inherited) or "TypedDict"
        yield "\n".join(["```text", f"class {name}({bases}):", *fields, "```"])
        yield prose(doc, *(base for base in option_bases(value) if base not in inherited))
        return
    is_error = inspect.isclass(value) and issubclass(value, WheelschedError)
    if is_error:
        yield f"Subclass of `{value.__base__.__name__}`. Code `{value.code}`, HTTP status {value.status}."
    elif not name.startswith("client.") and f"{value.__module__}.{name}" not in NOT_CONSTRUCTED:
        yield signature(name, value)
    yield prose(doc, *private_options(value))
    if properties := [f"- `{key}`: {' '.join(member.__doc__.split())}" for key, member in members(value) if isinstance(member, property)]:
        yield "\n".join(map(wrapped, properties))
    for key, member in members(value):
        if not isinstance(member, property):
            yield from (f"#### `{name}.{key}`", signature(key, member), prose(member.__doc__, *private_options(member)))


def private_options(function: Any) -> list[type]:
    """Return the private TypedDicts behind `**options`. They get no entry of their own, so their fields are listed in place."""
    names = re.findall(r"Unpack\[(_\w+)\]", " ".join(text_of(each.annotation) for each in parameters(function)))
    return [cls for name in names if (cls := vars(sys.modules[function.__module__])[name]).__doc__]


def signature(name: str, function: Any) -> str:
    words: list[str] = []
    for each in parameters(function):
        if each.kind is each.KEYWORD_ONLY and "*" not in words:
            words.append("*")
        annotation = re.sub(r"Unpack\[(\w+)\]", r"\1", text_of(each.annotation)).replace("_Options", "AccessOptions")
        default = "" if each.default is each.empty else f" = {default_of(each.default)}"
        words.append(("**" if each.kind is each.VAR_KEYWORD else "") + f"{each.name}: {annotation.lstrip('_')}{default}")
    if inspect.isclass(function):
        head, tail = f"class {name}(", ")"
    else:
        is_async = inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(inspect.unwrap(function))
        head, tail = f"{'async ' * is_async}def {name}(", f") -> {text_of(inspect.get_annotations(function)['return'])}"
    line = head + ", ".join(words) + tail
    if len(line) > 110:
        unbroken = ", ".join(word.replace(" ", "\0") for word in words)
        lines = textwrap.wrap(
            unbroken, 110, initial_indent="    ", subsequent_indent="    ", break_long_words=False, break_on_hyphens=False
        )
        line = "\n".join([head, *lines, tail]).replace("\0", " ")
    return f"```text\n{line}\n```"


def default_of(value: Any) -> str:
    return repr(value) if value is None or isinstance(value, str | int | float) or value == () else "..."


def text_of(annotation: Any) -> str:
    """Return an annotation as it is written in the source, without module prefixes."""
    return re.sub(r"\b(?:\w+\.)+(?=\w)", "", str(getattr(annotation, "__forward_arg__", annotation)))


def prose(doc: str, *more_fields: type) -> str:
    """Turn a docstring into Markdown, with its Args or Attributes as a list."""
    sections = [inspect.cleandoc(doc), *(inspect.cleandoc(cls.__doc__).partition("\n\n")[2] for cls in more_fields)]
    paragraphs, items = [], []
    for paragraph in "\n\n".join(sections).split("\n\n"):
        if paragraph.startswith(("Args:\n", "Attributes:\n")):
            items += [f"- `{key}`: {text}" for key, text in re.findall(r"^    (\w+): (.*(?:\n {8}.*)*)", paragraph, re.MULTILINE)]
        else:
            paragraphs.append(wrapped(paragraph))
    return "\n\n".join(filter(None, [*paragraphs, "\n".join(map(wrapped, items))]))


def wrapped(text: str) -> str:
    indent = "  " if text.startswith("- ") else ""
    return textwrap.fill(" ".join(text.split()), 140, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False)

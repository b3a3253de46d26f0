"""Prints the defaults and the log events of whichever wheelsched is on the path, as JSON. It must run on every release since 0.3.0."""

import argparse
import inspect
import json
import re
import tempfile
from pathlib import Path

import msgspec

import wheelsched
from tests.formats.story import Caller
from tests.public import record
from wheelsched.core.settings import Settings
from wheelsched.worker.options import add_arguments


def leaves(path, value):
    if isinstance(value, dict):
        for key, inner in value.items():
            yield from leaves(f"{path}.{key}", inner)
    elif isinstance(value, bool | int | float | str | None):
        yield path, value
    elif isinstance(value, list | tuple):
        yield from leaves(path, {each.get("name", index) if isinstance(each, dict) else index: each for index, each in enumerate(value)})


def of_parameters():
    found, describe = {}, record.parameters

    def note(function):
        text = describe(function)
        if "=" in text and not hasattr(function, "__required_keys__"):
            found[function.__qualname__] = {name: each.default for name, each in inspect.signature(function).parameters.items()}
        return text

    record.parameters = note
    record.describe_python()
    return found


def of_commands():
    parser = argparse.ArgumentParser()
    add_arguments(parser)
    found = {
        " ".join(path): {each.opts[0]: each.default for each in record.find_command(path).params} for path in record.listed_commands(())
    }
    return found | {"add_arguments": vars(parser.parse_args([]))}


def declared_defaults(document):
    """Yield the defaults in an OpenAPI document. Since 0.6.0, they are in the descriptions."""
    for path, value in leaves("openapi", document):
        if path.endswith(".default"):
            yield path, value
        elif path.endswith(".description") and (found := re.search(r'The default is `(".*"|[\d.]+|true|false)`\.$', value)):
            yield path.removesuffix("description") + "default", json.loads(found[1])


def of_requests():
    """Return the defaults that the API declares, and those that a node gives to a job, a queue and a schedule."""
    with tempfile.TemporaryDirectory() as folder, record.running_node(folder) as started:

        def fetch(path, body=None):
            return Caller(started["url"]).ok("POST" if body else "GET", path, body)

        declared = dict(declared_defaults(fetch("/openapi.json")))
        job = fetch("/v1/jobs", {"queue": "mail"})
        schedule = fetch("/v1/schedules", {"name": "daily", "cron": "0 9 * * *", "job_template": {"queue": "mail"}})
        stored = {"job": job, "schedule": schedule, "queue": fetch("/v1/queues/mail")["settings"]}
    return declared | {path: value for path, value in leaves("stored", stored) if not path.endswith(("_id", "_key", "words", "warnings.0"))}


def log_events():
    source = "".join(path.read_text() for path in Path(wheelsched.__file__).parent.rglob("*.py"))
    return sorted(set(re.findall(r'log\.(?:info|warning|error|exception|critical)\(\s*"(\w+)"', source)))


if __name__ == "__main__":
    found = {"python": of_parameters(), "command": of_commands(), "setting": msgspec.to_builtins(Settings()), "http": of_requests()}
    print(json.dumps({"package": wheelsched.__file__, "defaults": dict(leaves("", found)), "events": log_events()}))

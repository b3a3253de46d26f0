"""Today's code offers everything that each release offered, and accepts every call that a release accepted."""

import copy

import click
import pytest

import wheelsched.client
from tests.harness.typescript import need_node
from tests.public.compare import breaks, signature
from tests.public.record import describe, describe_commands, describe_python, find_command, snapshots
from tests.public.typescript import describe_declarations, describe_typescript
from wheelsched.client.jobs import Jobs
from wheelsched.core import errors

RELEASES = snapshots()
RELEASE = RELEASES["9f19729"]
# The only exception. It was a bookkeeping flag in a row that the first test node returned; rows no longer hold it, so it has no true value.
del RELEASES["84557fa"]["types"]["model.schedules.Run"]["capped"]


@pytest.fixture(scope="module")
def today():
    return describe()


@pytest.mark.slow
@pytest.mark.xdist_group("public_surface")
@pytest.mark.parametrize("release", RELEASES)
def test_everything_that_a_release_offered_is_still_offered(release, today):
    found = breaks(RELEASES[release], today)
    assert not found, "\n".join([f"programs written for {release} would break; keep an alias in earlier.py:", *found])


@pytest.mark.slow
def test_the_typescript_sdk_still_offers_what_each_release_offered():
    need_node()
    today = {"types": {}, "typescript": describe_typescript()}
    assert [found for release in RELEASES.values() for found in breaks(release, today)] == []


@pytest.mark.parametrize(
    ("was", "now", "expected"),
    [
        ("Jobs, type", "type", "typescript: Jobs is gone"),
        ("    cancel(job: string): Promise<void>;\n", "", "typescript: Jobs.cancel is gone"),
        ("options?: {", "options: {", "typescript: Jobs.get lacks takes:1"),
        ("fetchBlob", "withBlob", "typescript: Jobs.get lacks .fetchBlob"),
        ("order?:", "order:", "typescript: Filter.order lacks optional"),
        (' | "desc"', "", 'typescript: Filter.order lacks "desc"'),
        ("    queue?: string;\n", "", "typescript: Filter.queue is gone"),
    ],
)
def test_a_break_in_the_typescript_sdk_is_found(was, now, expected):
    files = {
        "index": 'export { Jobs, type Filter } from "./jobs.js";',
        "jobs": "export interface Base {\n    queue?: string;\n}\n"
        'export interface Filter extends Omit<Base, "status"> {\n    order?: "asc" | "desc";\n}\n'
        "export declare class Jobs {\n    get(job: string, options?: {\n        fetchBlob?: boolean;\n    }): Promise<void>;\n"
        "    cancel(job: string): Promise<void>;\n}\n",
    }
    changed = {name: text.replace(was, now) for name, text in files.items()}
    old, new = ({"types": {}, "models": {}, "typescript": dict(describe_declarations(each))} for each in (files, changed))
    assert expected in breaks(old, new)


@pytest.mark.parametrize(
    ("section", "name", "value", "expected"),
    [
        ("outbox", "ordering_key", "varchar(32)", "outbox: ordering_key lacks null"),
        ("outbox", "owner", "text", "outbox: the new column owner must allow null, because producers of the release do not fill it"),
        ("django", "column wheelsched_outbox.body", None, "django: column wheelsched_outbox.body is gone"),
        ("django", "setting OUTBOX_DATABASES", None, "django: setting OUTBOX_DATABASES is gone"),
        ("chart", "storage.size", None, "chart: storage.size is gone"),
        ("chart", "workers.*.queues", "str", "chart: workers.*.queues lacks list"),
    ],
)
def test_a_changed_outbox_column_django_setting_or_chart_value_is_found(section, name, value, expected):
    changed = copy.deepcopy(RELEASES["0.2.0"])
    changed[section] = {key: entry for key, entry in (changed[section] | {name: value}).items() if entry is not None}
    assert breaks(RELEASES["0.2.0"], changed) == [expected]


def test_a_removed_name_is_found(monkeypatch):
    monkeypatch.delattr(wheelsched.client, "RetryPolicy")
    monkeypatch.delattr(Jobs, "waiting")
    monkeypatch.delattr(wheelsched.client.Attempt, "error")
    found = breaks(RELEASE, describe_python())
    assert "names: client.RetryPolicy is gone" in found
    assert "names: client.AsyncClient.jobs.waiting is gone" in found
    assert "names: client.Client.jobs.attempts().error is gone" in found


def test_a_removed_parameter_is_found(monkeypatch):
    async def payload(self): ...

    monkeypatch.setattr(Jobs, "payload", payload)
    assert "names: client.AsyncClient.jobs.payload no longer takes job_id as argument 1" in breaks(RELEASE, describe_python())


def test_a_changed_error_code_is_found(monkeypatch):
    monkeypatch.setattr(errors.NotFound, "code", "missing")
    assert breaks(RELEASE, describe_python()) == ["names: core.errors.NotFound.code is no longer 'not-found'"]


def test_a_removed_flag_and_a_new_required_one_are_found(monkeypatch):
    command = find_command(("queues", "pause"))
    kept = [parameter for parameter in command.params if parameter.name != "note"]
    monkeypatch.setattr(command, "params", [*kept, click.Option(["--why"], required=True)])
    assert breaks(RELEASE, {"commands": describe_commands()}) == [
        "commands: wheelsched queues pause no longer takes --note",
        "commands: wheelsched queues pause now requires --why",
    ]


@pytest.mark.parametrize(
    ("place", "value", "expected"),
    [
        (("routes", "GET /v1/forecast"), None, "routes: GET /v1/forecast is gone"),
        (("routes", "GET /v1/jobs", "query queue"), None, "routes: GET /v1/jobs > query queue is gone"),
        (("routes", "GET /v1/jobs", "query shard"), "! string", "routes: GET /v1/jobs now requires query shard"),
        (("models", "Job", "fire_at"), None, "routes: POST /v1/jobs > 201 > fire_at is gone"),
        (("settings", "http.port"), None, "settings: http.port is gone"),
        (("metrics", "wheelsched_in_flight"), None, "metrics: wheelsched_in_flight is gone"),
        (("metrics", "wheelsched_dead_letters"), "gauge tenant", "metrics: wheelsched_dead_letters lacks queue"),
        (("json", "version"), "native version", "json: version lacks python"),
    ],
)
def test_a_removed_route_field_setting_metric_or_key_is_found(place, value, expected):
    changed = entry = copy.deepcopy(RELEASE)
    for key in place[:-1]:
        entry = entry[key]
    if value is None:
        del entry[place[-1]]
    else:
        entry[place[-1]] = value
    assert expected in breaks(RELEASE, changed)


@pytest.mark.parametrize(
    ("old", "new", "is_compatible"),
    [
        ("a b=", "a b= c= * d=", True),
        ("a * b", "a= b=", True),
        ("_ * b= c=", "a * c= b=", True),
        ("a b=", "a * b=", False),
        ("a b", "b a", False),
        ("a", "renamed", False),
        ("a=", "a", False),
        ("a", "a * b", False),
        ("* a=", "**", False),
        ("a **", "a", False),
        ("*args", "a=", False),
    ],
)
def test_a_signature_is_compatible_if_it_accepts_every_earlier_call(old, new, is_compatible):
    assert (not list(signature(old.split(), new.split()))) == is_compatible

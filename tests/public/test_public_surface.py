"""Today's code offers everything that each release offered, and accepts every call that a release accepted."""

import copy

import click
import pytest

import wheelsched.client
from tests.public.compare import breaks, signature
from tests.public.record import describe, describe_commands, describe_python, find_command, snapshots
from wheelsched.client.jobs import Jobs
from wheelsched.core import errors

RELEASES = snapshots()
RELEASE = RELEASES["9f19729"]
# The only exception. It was a bookkeeping flag in a row that the first test node returned; rows no longer hold it, so it has no true value.
del RELEASES["84557fa"]["types"]["model.schedules.Run"]["capped"]


@pytest.fixture(scope="module")
def today():
    return describe()


@pytest.mark.parametrize("release", RELEASES)
def test_everything_that_a_release_offered_is_still_offered(release, today):
    found = breaks(RELEASES[release], today)
    assert not found, "\n".join([f"programs written for {release} would break; keep an alias in earlier.py:", *found])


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

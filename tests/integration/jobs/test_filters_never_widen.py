"""A condition that is missing, empty or misspelt changes no job. The routes, methods and commands are found, not listed."""

import asyncio
import inspect
import json
import typing

import click
import msgspec
import pytest

from wheelsched.api.routes import ROUTES
from wheelsched.cli.main import cli
from wheelsched.client import AsyncClient, Client
from wheelsched.core.errors import InvalidRequest, WheelschedError
from wheelsched.core.schemas.diagnostics import BulkFilter, BulkRequest
from wheelsched.core.schemas.queues import DeadSelection
from wheelsched.testing import open_test_node

pytestmark = [pytest.mark.slow, pytest.mark.blocking_allowed]

BULK_ROUTES = [route for route in ROUTES if isinstance(route.body, type) and issubclass(route.body, BulkRequest | DeadSelection)]
BULK_PATHS = {route.path.replace("{queue}", "mail") for route in BULK_ROUTES}
CONDITIONS = {*BulkFilter.__struct_encode_fields__, "from_at", "to_at", "error_contains", "limit", "job_ids"}
EMPTY = [None, "", [], {}]
# Arguments with which a method would change jobs. Any other required argument gets "x".
VALID = {"queue": "mail", "job_key": "ada", "job_ids": "all"}


@pytest.fixture
async def node():
    """Yield a node with jobs that every bulk action would change, and check afterwards that none has."""
    async with open_test_node(serve=True) as node:
        client = node.client
        await client.jobs.create("mail", job_key="ada")
        await client.complete((await client.claim("mail"))[0].lease_token, "fatal_failure")
        await client.jobs.create_many(
            [{"queue": queue, "job_key": key, "delay_s": 60} for queue in ("mail", "sms") for key in ("ada", "bo")]
        )
        before = (await client.jobs.list()).items
        yield node
        assert [(job.job_id, job.version) for job in (await client.jobs.list()).items] == [(job.job_id, job.version) for job in before]


def bad_conditions(names):
    return [{name: value} for name in names for value in EMPTY] + [{f"{name}x": "ada"} for name in names]


async def test_in_the_api(node):
    assert len(BULK_ROUTES) == 6
    for route in BULK_ROUTES:
        if issubclass(route.body, BulkRequest):
            conditions = [*bad_conditions(BulkFilter.__struct_encode_fields__), {"labels": {"customer": None}}]
            bodies = [{"filter": {"queue": "mail"} | bad} for bad in conditions]
            bodies += [{"filter": {"queue": "mail"}} | bad for bad in bad_conditions(["filter", "job_ids", "dry_run"])]
        else:
            bodies = [{"all": True} | bad for bad in bad_conditions(DeadSelection.__struct_encode_fields__)]
        for body in bodies:
            with pytest.raises(InvalidRequest):
                await node.client.request("POST", route.path.replace("{queue}", "mail"), body=json.dumps(body).encode())


class Sent(Exception):
    """Ends a call at its first request, whose path is the argument."""


def conditions_of(method):
    """Return the names of a method's arguments that select jobs, including those in its `**options`."""
    names = set()
    for name, parameter in inspect.signature(method).parameters.items():
        if parameter.kind is parameter.VAR_KEYWORD and "Unpack[" in str(parameter.annotation):
            function = inspect.unwrap(method)
            names |= set(typing.get_args(eval(parameter.annotation, function.__globals__))[0].__annotations__)
        elif parameter.default is parameter.empty:  # None is the default of the others, and they select nothing
            names.add(name)
    return names & CONDITIONS


def valid_calls(method):
    """Return the arguments of calls that would change jobs, if the method changes any: one call for each bulk action that it has."""
    parameters = inspect.signature(method).parameters
    required = {
        name: VALID.get(name, "x") for name, each in parameters.items() if each.default is each.empty and each.kind < each.VAR_KEYWORD
    }
    required |= {"queue": "mail"} if "queue" in conditions_of(method) else {}
    return [required | {"verb": verb} for verb in ("cancel", "run", "redrive", "discard")] if "verb" in required else [required]


async def invoke(method, arguments):
    result = await asyncio.to_thread(method, **arguments)
    return await result if inspect.isawaitable(result) else result


async def find_changing_methods(monkeypatch):
    """Return (resource, name, conditions, valid calls) for each method whose first request goes to a bulk route."""

    async def intercept(_method, path, **_):
        raise Sent(path)

    found = []
    async with AsyncClient("http://127.0.0.1:1") as client:
        monkeypatch.setattr(client._transport, "call", intercept)
        resources = {name: value for name, value in vars(client).items() if not name.startswith("_") and hasattr(value, "_calls")}
        for resource, value in resources.items():
            for name, method in inspect.getmembers(value, inspect.iscoroutinefunction):
                if not name.startswith("_") and conditions_of(method):
                    with pytest.raises((Sent, TypeError, ValueError, msgspec.MsgspecError)) as sent:
                        await method(**valid_calls(method)[0])
                    found += [(resource, name, conditions_of(method), valid_calls(method))] if sent.value.args[0] in BULK_PATHS else []
    return found


async def test_in_the_python_sdk(node, monkeypatch):
    found = await find_changing_methods(monkeypatch)
    assert {name for _, name, _, _ in found} >= {"change_many", "cancel_by_key", "redrive", "discard"}
    with Client(node.url) as blocking:
        for client in (node.client, blocking):
            for resource, name, conditions, calls in found:
                for arguments in (valid | bad for valid in calls for bad in bad_conditions(conditions)):
                    if arguments.get("job_ids") in ("", [], {}):  # this selects nothing, which is no error
                        assert await invoke(getattr(getattr(client, resource), name), arguments) == 0
                        continue
                    with pytest.raises((TypeError, ValueError, AttributeError, WheelschedError)):
                        await invoke(getattr(getattr(client, resource), name), arguments)


async def test_a_misspelt_filter_lists_no_jobs(node):
    with pytest.raises(TypeError, match="no option label; did you mean labels"):
        await anext(node.client.jobs.iterate(label={"customer": "ada"}))


def commands_with_ids():
    """Yield the path and the command of each subcommand that takes job ids or else a filter."""
    context = click.Context(cli)
    for group_name in cli.list_commands(context):
        for name, command in getattr(cli.get_command(context, group_name), "commands", {}).items():
            if any(each.name == "job_ids" and not each.required for each in command.params):
                yield [group_name, name], command


async def test_on_the_command_line(node, call):
    tried = set()
    for path, command in commands_with_ids():
        options = {each.name: each for each in command.params if isinstance(each, click.Option)}
        valid = [*path, "--url", node.url, *(["mail", "--all"] if "everything" in options else ["--queue", "mail"])]
        valid += ["--yes"] if "yes" in options else []
        for flag in (options[name].opts[0] for name in options.keys() & {*CONDITIONS, "task", "since_s"}):
            for bad in ([flag, ""], [f"{flag}x", "ada"]):
                assert (await asyncio.to_thread(call, *valid, *bad))[0] != 0, (path, bad)
                tried.add(tuple(path))
    assert len(tried) >= 6


async def test_an_empty_tenant_does_not_select_the_default_one(node, call):
    with pytest.raises(ValueError, match="tenant is empty"):
        Client(node.url, tenant="")
    code, _, error = await asyncio.to_thread(call, "jobs", "cancel", "--url", node.url, "--tenant", "", "--queue", "mail", "--yes")
    assert code == 2 and "--tenant is empty" in error

"""Every rule holds on every route, on one node and through a follower. `tests/support/rule_matrix/table.py` has the cells."""

import asyncio
import re
import traceback

import pytest

from tests.support.rule_matrix.cell import Cell, open_site
from tests.support.rule_matrix.routes import ROUTES
from tests.support.rule_matrix.rules import RULES
from tests.support.rule_matrix.table import OTHER_ENDPOINTS, OTHER_OPTIONS, TABLE, NoMeaning, Rejected
from wheelsched.api import routes as api
from wheelsched.client import JobOptions
from wheelsched.core.errors import WheelschedError
from wheelsched.core.schemas.flows import FlowTask
from wheelsched.core.schemas.jobs import BatchJob, JobPatch, Retry
from wheelsched.core.schemas.queues import QueuePut
from wheelsched.core.schemas.schedules import RunCreate


def test_the_table_has_a_cell_for_every_rule_on_every_route():
    assert {route: set(cells) for route, cells in TABLE.items()} == {route: set(RULES) for route in ROUTES}


def test_every_option_has_a_rule_or_a_reason():
    models = (BatchJob, FlowTask, JobPatch, RunCreate, Retry, QueuePut)
    options = {name for model in models for name in model.__struct_fields__} | JobOptions.__annotations__.keys()
    assert options == {name for rule in RULES.values() for name in rule.options} | set(" ".join(OTHER_OPTIONS).split())


def test_every_request_that_changes_jobs_has_a_route_or_a_reason():
    endpoints = {
        f"{each.method} {each.path}" for each in api.ROUTES if each.method != "GET" and re.search("jobs|schedules|dead-letters", each.path)
    }
    assert endpoints == {name for route in ROUTES.values() for name in route.endpoints} | OTHER_ENDPOINTS


async def failure_of(cell, rule):
    """Check one cell, and return what is wrong with it, or None."""
    try:
        if isinstance(expected := TABLE[cell.route.name][rule.name], Rejected):
            with pytest.raises((WheelschedError, ValueError, TypeError), match=expected.cause):
                await rule.check(cell)
            assert await cell.try_claim(0) is None
        else:
            await rule.check(cell)
    except (Exception, pytest.fail.Exception) as error:
        return f"{rule.name} on {cell.route.name}: " + "".join(traceback.format_exception(error, limit=4, chain=False))
    return None


@pytest.mark.slow
@pytest.mark.virtual_time
@pytest.mark.blocking_allowed
@pytest.mark.parametrize("node_count", [1, 3], ids=["one_node", "follower"])
@pytest.mark.parametrize("name", RULES)
async def test_a_rule_takes_effect_or_is_rejected_on_every_route(name, node_count, tmp_path, monkeypatch):
    routes, workers = [route for route in ROUTES.values() if not isinstance(TABLE[route.name][name], NoMeaning)], []
    async with open_site(node_count, tmp_path, monkeypatch) as site:
        failures = await asyncio.gather(*(failure_of(Cell(site, route, workers), RULES[name]) for route in routes))
        for worker in workers:
            worker.cancel()
        await asyncio.gather(*workers, return_exceptions=True)
    if any(failures):
        pytest.fail("\n".join(filter(None, failures)), pytrace=False)

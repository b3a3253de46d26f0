"""Jobs do not share the Flask application context that was active when their worker started, but keep the other context variables."""

import asyncio
import decimal

import flask
import pytest

from tests.support.fake_server import FakeServer
from tests.unit.worker.test_worker import app_of

pytestmark = [pytest.mark.slow, pytest.mark.blocking_allowed]


def visit(job):
    flask.g.visits = flask.g.get("visits", 0) + 1
    return [flask.g.visits, flask.current_app.name, decimal.getcontext().rounding]


async def visit_async(job):
    return visit(job)


def push_context():
    flask.Flask("shop").app_context().push()
    decimal.setcontext(decimal.Context(rounding=decimal.ROUND_DOWN))


@pytest.mark.parametrize(("handler", "processes"), [(visit, False), (visit_async, False), (visit, True)])
def test_each_attempt_gets_a_new_application_context(handler, processes):
    async def work(server):
        app = app_of(server, slots=1)
        app.task("visits", processes=processes)(handler)
        if processes:
            app.on_start(push_context)
        else:
            push_context()
        jobs, serving = [server.add("visits") for _ in range(2)], asyncio.create_task(app.serve())
        try:
            return [(await asyncio.to_thread(server.wait_report, job)).get("result") for job in jobs]
        finally:
            app.stop()
            await serving

    with FakeServer() as server:
        assert asyncio.run(work(server)) == [[1, "shop", "ROUND_DOWN"]] * 2

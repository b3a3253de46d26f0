"""An order is either shipped or refunded, wherever its attempt is interrupted."""

import asyncio
import threading
import time

import pytest

from tests.integration.sdk.test_tasks import served, working
from wheelsched.worker import App, current_job

pytestmark = [pytest.mark.blocking_allowed, pytest.mark.slow]


class Order:
    """Stands in for a payment provider and a warehouse, which both ignore a key that they have seen."""

    def __init__(self):
        self.effects = {}

    def charge(self, key):
        self.effects.setdefault(key, "charged")

    def ship(self, key="ship"):
        self.effects.setdefault(key, "shipped")

    def refund(self, key="refund"):
        self.effects.setdefault(key, "refunded")


@pytest.mark.parametrize("fault", ["the refund's response is lost", "the attempt fails after the refund"])
def test_a_refunded_order_is_not_shipped_by_the_next_attempt(node, recipe, fault):
    names = recipe("guides/steps", "fulfil")

    class RestockedOrder(Order):
        def ship(self, *key):
            if current_job().attempt == 1:
                raise names["OutOfStock"]
            super().ship(*key)

        def refund(self, *key):
            super().refund(*key)
            if current_job().attempt == 1 and fault == "the refund's response is lost":
                raise ConnectionError

    app, order = App(), RestockedOrder()

    @app.task("orders")
    def handle(job):
        names["fulfil"](job, order)
        if job.attempt == 1:
            raise ConnectionError

    handle.create_blocking(retry={"initial_backoff_s": 0})
    assert [end.outcome for end in node.work_off(app)] == ["retryable_failure", "succeeded"]
    assert list(order.effects.values()) == ["charged", "refunded"]


async def test_a_deployment_during_shipping_refunds_nothing(recipe):
    fulfil, is_shipping = recipe("guides/steps", "fulfil")["fulfil"], threading.Event()

    class SlowOrder(Order):
        def ship(self, *key):
            if not is_shipping.is_set():
                is_shipping.set()
                while True:
                    current_job().raise_if_stopped()
                    time.sleep(0.01)
            super().ship(*key)

    def handle(job):
        fulfil(job, order)

    order = SlowOrder()
    async with served() as (server, client, new):
        old = App(server.url, wait_s=0.1, grace_s=0)
        for app in (old, new):
            app.task("orders")(handle)
        job = await client.jobs.create("orders")
        async with working(old):
            assert await asyncio.to_thread(is_shipping.wait, 60)
        async with working(new):
            assert (await client.jobs.wait(job, timeout_s=60)).status == "SUCCEEDED"
    assert list(order.effects.values()) == ["charged", "shipped"]

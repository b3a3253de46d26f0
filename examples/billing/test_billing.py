"""Tests on a virtual clock. They run a real node in memory, so a month passes in an instant."""

from collections.abc import Iterator
from datetime import date
from http.client import IncompleteRead
from pathlib import Path

import pytest
from sqlalchemy import insert, update

from wheelsched.client import FanOut
from wheelsched.testing import SyncTestNode

from . import orders, provider, refunds, settings
from .app import app, customers, engine
from .invoices import invoice, send_summary, start_month
from .sample import create_customers
from .stand_in import Entry, StandIn


@pytest.fixture
def node() -> Iterator[SyncTestNode]:
    with SyncTestNode(start="2027-03-15T12:00:00Z") as node:
        node.work_off(app, schedules=True)
        yield node


@pytest.fixture
def world(node: SyncTestNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[StandIn]:
    stand_in = StandIn(tmp_path / "provider.sqlite3", node.client.signing_secrets.get("127.0.0.1")[0].secret)
    with stand_in.serving() as url:
        monkeypatch.setattr(settings, "PROVIDER_URL", url)
        monkeypatch.setattr(settings, "DATABASE", str(tmp_path / "billing.sqlite3"))
        create_customers(900, 2900, webhooks_url=f"{url}/webhooks")
        yield stand_in


def fail_once(monkeypatch: pytest.MonkeyPatch, failing_service: str, error: Exception) -> None:
    """Lose the provider's response to the next request to one service."""
    post = provider.post

    def post_and_fail(service: str, reference: str, cents: int, *, key: str | None, **details: object) -> str:
        result = post(service, reference, cents, key=key, **details)
        if service == failing_service:
            monkeypatch.setattr(provider, "post", post)
            raise error
        return result

    monkeypatch.setattr(provider, "post", post_and_fail)


def done(world: StandIn, service: str) -> list[tuple[str, int]]:
    return sorted((entry.reference, entry.cents) for entry in world.books() if entry.service == service)


@pytest.mark.parametrize("failing_service", ["charges", "mail"])
def test_each_customer_is_charged_once_and_the_summary_waits(
    node: SyncTestNode, world: StandIn, monkeypatch: pytest.MonkeyPatch, failing_service: str
) -> None:
    fail_once(monkeypatch, failing_service, ConnectionResetError())
    node.advance(to="2027-04-01T00:00:00Z")
    node.work_off(app)
    node.assert_created(invoice, status="RETRYING", count=1)
    node.assert_created(send_summary.new(date(2027, 3, 1)), status="SCHEDULED")

    node.crash_and_restart()
    node.advance(s=settings.BACKOFF_S)
    node.work_off(app)
    assert done(world, "charges") == [("invoice-2027-03-1", 900), ("invoice-2027-03-2", 2900)]
    assert done(world, "mail") == [*done(world, "charges"), ("summary-2027-03", 3800)]
    node.assert_created("webhooks", job_key="customer-1", payload={"reference": "invoice-2027-03-1", "cents": 900}, count=1)


@pytest.mark.parametrize("failing_method", ["add_many", "__aexit__"])
def test_a_retry_of_the_monthly_run_ignores_later_changes(
    node: SyncTestNode, world: StandIn, monkeypatch: pytest.MonkeyPatch, failing_method: str
) -> None:
    method = getattr(FanOut, failing_method)

    async def call_and_fail(*arguments: object) -> None:
        await method(*arguments)
        monkeypatch.setattr(FanOut, failing_method, method)
        raise ConnectionResetError

    monkeypatch.setattr(FanOut, failing_method, call_and_fail)
    node.advance(to="2027-04-01T00:00:00Z")
    node.work_off(app)
    with engine.begin() as db:
        db.execute(update(customers).values(monthly_cents=5000))
        db.execute(insert(customers).values(id=3, card="4242424242424242", monthly_cents=5000, webhook_url="https://shop.example"))
    node.advance(s=settings.BACKOFF_S)
    node.work_off(app)
    node.assert_created(start_month, status="SUCCEEDED")
    assert done(world, "mail") == [("invoice-2027-03-1", 900), ("invoice-2027-03-2", 2900), ("summary-2027-03", 3800)]


def test_an_unpaid_order_is_released_after_half_an_hour(node: SyncTestNode, world: StandIn) -> None:
    orders.place(7, customer_id=1, cents=1500)
    node.advance(s=30 * 60 - 1)
    assert node.work_off(app) == []
    node.advance(s=1)
    node.work_off(app)
    assert not orders.pay(7)
    assert world.books() == [Entry("mail", "released-7", 1500)]


@pytest.mark.parametrize(("is_relayed", "status"), [(True, "CANCELLED"), (False, "SUCCEEDED")])
def test_a_paid_order_is_charged_and_never_released(node: SyncTestNode, world: StandIn, is_relayed: bool, status: str) -> None:
    orders.place(7, customer_id=1, cents=1500)
    if is_relayed:
        node.advance(s=60)
    assert orders.pay(7)
    node.advance(s=3600)
    node.work_off(app)
    node.assert_created(orders.release.new(7), status=status)
    assert (done(world, "charges"), done(world, "mail")) == ([("order-7", 1500)], [])


def test_a_refund_is_reserved_transferred_and_announced(node: SyncTestNode, world: StandIn) -> None:
    refunds.request(refunds.Refund("refund-1", customer_id=1, cents=500))
    node.work_off(app)
    assert [entry.service for entry in world.books()] == ["reservations", "transfers", "mail"]


@pytest.mark.parametrize("error", [ConnectionResetError(), IncompleteRead(b"")])
def test_an_unconfirmed_transfer_is_escalated_and_not_repeated(
    node: SyncTestNode, world: StandIn, monkeypatch: pytest.MonkeyPatch, error: Exception
) -> None:
    fail_once(monkeypatch, "transfers", error)
    refunds.request(refunds.Refund("refund-1", customer_id=1, cents=500))
    node.work_off(app)
    node.advance(s=3600)
    node.work_off(app)
    assert [entry.service for entry in world.books()] == ["reservations", "transfers", "escalations"]

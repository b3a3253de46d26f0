"""The FastAPI example, which `docs/guides/frameworks.md` quotes, keeps its database and its jobs in agreement."""

import importlib
import sys
from contextlib import contextmanager

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from tests.harness.pages import ROOT
from tests.harness.postgres import postgres_server
from wheelsched.worker import App

pytestmark = [pytest.mark.blocking_allowed, pytest.mark.slow]

AT_ONCE = {"initial_backoff_s": 0}


def take_shop_modules():
    return {name: sys.modules.pop(name) for name in list(sys.modules) if name.partition(".")[0] == "shop"}


@contextmanager
def open_shop(url, monkeypatch):
    """Import the example afresh, and yield its web module. Other tests have modules called `shop` too."""
    monkeypatch.setenv("DATABASE_URL", url)
    monkeypatch.syspath_prepend(ROOT / "docs/examples/fastapi_shop")
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    others = take_shop_modules()
    try:
        shop = importlib.import_module("shop.web")
        shop.Base.metadata.create_all(shop.engine)
        yield shop
        shop.engine.dispose()
    finally:
        take_shop_modules()
        sys.modules.update(others)


@pytest.fixture
def shop(tmp_path, monkeypatch):
    with open_shop(f"sqlite:///{tmp_path}/shop", monkeypatch) as shop:
        yield shop


def emails(shop):
    with shop.Session() as session:
        return sorted(session.scalars(sa.select(shop.Order.email)))


def outcomes(node, app):
    return [end.outcome for end in node.work_off(app)]


def test_the_transaction_hook_keeps_a_committed_step_and_rolls_back_the_rest(shop, node):
    @shop.tasks.app.task("imports")
    def handle(job):
        def step():
            job.state.db.add(shop.Order(email="step"))
            job.state.db.commit()

        job.step_blocking("first", step)
        job.state.db.add(shop.Order(email=f"attempt {job.attempt}"))
        job.state.db.flush()
        if job.attempt == 1:
            raise ConnectionError

    handle.create_blocking(retry=AT_ONCE)
    assert outcomes(node, shop.tasks.app) == ["retryable_failure", "succeeded"]
    assert emails(shop) == ["attempt 2", "step"]


def test_a_job_is_retried_if_the_transaction_hook_cannot_commit(shop, node):
    @shop.tasks.app.task("imports")
    def handle(job):
        job.state.db.add(shop.Order(email=None if job.attempt == 1 else "ada"))

    handle.create_blocking(retry=AT_ONCE)
    assert outcomes(node, shop.tasks.app) == ["retryable_failure", "succeeded"]
    assert emails(shop) == ["ada"]


def test_an_order_whose_commit_fails_makes_no_job(shop, node):
    @sa.event.listens_for(shop.Session, "before_commit")
    def fail(session):
        raise ConnectionError

    with pytest.raises(ConnectionError):
        shop.place_order("ada")
    sa.event.remove(shop.Session, "before_commit", fail)
    shop.place_order("bob")
    assert (outcomes(node, shop.tasks.app), emails(shop)) == (["succeeded"], ["bob"])


async def test_a_repeated_delivery_notice_asks_for_one_review(shop, node):
    first = await shop.delivered(7)
    node.advance(s=60)
    assert await shop.delivered(7) == first
    assert len(node.jobs("reviews")) == 1


def test_a_database_restart_costs_neither_kind_of_handler_an_attempt(node, monkeypatch):
    with postgres_server() as postgres:
        url = postgres.url("postgres").replace("postgresql:", "postgresql+psycopg:")
        app, engine = App(), create_async_engine(url, pool_pre_ping=True)

        @app.around
        async def transaction(job):
            async with AsyncSession(engine) as job.state.db:
                yield
                await job.state.db.commit()
            if job.payload == "last":
                await engine.dispose()

        @app.task("imports")
        async def handle(job):
            job.state.db.add(shop.Order(email=job.payload))

        with open_shop(url, monkeypatch) as shop:
            handle.create_blocking("first")
            assert outcomes(node, app) == ["succeeded"]
            with shop.Session() as session:
                shop.tasks.ship.delay(session.scalar(sa.select(shop.Order.id)))
            handle.create_blocking("last")
            postgres.restart()
            assert outcomes(node, shop.tasks.app) + outcomes(node, app) == ["succeeded", "succeeded"]
            assert emails(shop) == ["first", "last"]

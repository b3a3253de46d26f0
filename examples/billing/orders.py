"""An order holds its goods for a while. It is released unless the customer pays in time."""

from contextlib import suppress
from datetime import timedelta

from sqlalchemy import Connection, insert, select, update

from wheelsched.core.errors import WheelschedError
from wheelsched.worker import current_job

from . import provider, settings
from .app import app, engine, orders, outbox
from .payments import charge


def place(order_id: int, customer_id: int, cents: int, *, hold: timedelta = timedelta(minutes=30)) -> None:
    """Store an order and its release in one transaction, so that neither exists without the other."""
    with engine.begin() as db:
        db.execute(insert(orders).values(id=order_id, customer_id=customer_id, cents=cents, state="open"))
        outbox.add(db, release.options(delay_s=hold, job_key=f"order-{order_id}").new(order_id))


def pay(order_id: int) -> bool:
    """Accept the payment of an order. Return False if the order is no longer open."""
    with engine.begin() as db:
        if not _close(db, order_id, "paid"):
            return False
        outbox.add(db, collect.new(order_id))
    with suppress(WheelschedError):  # the payment stands even if this fails, because `release` checks the order
        release.task.cancel_blocking(job_key=f"order-{order_id}")
    return True


@app.function("releases", name="release", timeout_s=settings.TIMEOUT_S)
def release(order_id: int) -> None:
    """Return an unpaid order's goods to stock. A cancellation can miss a job that is running or still in the outbox, so check the order."""
    with engine.begin() as db:
        _close(db, order_id, "released")
        order = db.execute(select(orders).filter_by(id=order_id)).one()
    if order.state == "released":
        provider.post("mail", f"released-{order_id}", order.cents, key=current_job(or_local=True).idempotency_key)


@app.function("orders", name="collect", timeout_s=settings.TIMEOUT_S)
def collect(order_id: int) -> None:
    """Charge the customer for a paid order."""
    with engine.connect() as db:
        order = db.execute(select(orders).filter_by(id=order_id)).one()
    charge(order.customer_id, f"order-{order_id}", order.cents, key=current_job(or_local=True).idempotency_key)


def _close(db: Connection, order_id: int, state: str) -> bool:
    """Give an open order its final state, and return whether it was open."""
    return db.execute(update(orders).filter_by(id=order_id, state="open").values(state=state)).rowcount == 1

"""A refund is a flow: reserve the money, transfer it, and tell the customer. If the transfer fails, support takes over."""

from dataclasses import dataclass

from sqlalchemy import select

from wheelsched.client import NewJob
from wheelsched.worker import Fatal, Job

from . import provider, settings
from .app import app, customers, engine, outbox


@dataclass
class Refund:
    reference: str
    customer_id: int
    cents: int


class TransferFailed(Fatal):
    """The bank has declined a transfer, or has not confirmed it."""


def request(refund: Refund) -> None:
    """Enqueue a refund's flow."""
    options = {"retry": settings.RETRY, "timeout_s": settings.TIMEOUT_S}
    tasks = {
        "reserve": options,
        "transfer": {**options, "after": ["reserve"]},
        "notify": {**options, "after": ["transfer"]},
        "escalate": {**options, "after": ["transfer"], "when": "failed"},
    }
    with engine.begin() as db:
        outbox.add(db, NewJob("refunds", refund, tasks=tasks))


@app.task("reserve")
def reserve(job: Job[Refund]) -> None:
    provider.post("reservations", job.payload.reference, job.payload.cents, key=job.idempotency_key)


@app.task("transfer")
def transfer(job: Job[Refund]) -> str:
    """Send the money. The bank takes no idempotency key, so a transfer must never be retried automatically."""
    with engine.connect() as db:
        customer = db.execute(select(customers).filter_by(id=job.payload.customer_id)).one()
    job.acknowledge_blocking()  # from here on, a crash or a timeout makes a dead letter instead of a retry
    try:
        return provider.post("transfers", job.payload.reference, job.payload.cents, key=None, has_account=customer.has_account)
    except Exception as error:  # any exception but Fatal would be retried, even one from reading the response
        raise TransferFailed(str(error)) from error


@app.task("notify")
def notify(job: Job[Refund]) -> None:
    transfer_id = job.upstream_blocking("transfer", str)
    provider.post("mail", job.payload.reference, job.payload.cents, key=job.idempotency_key, transfer=transfer_id)


@app.task("escalate")
def escalate(job: Job[Refund]) -> None:
    """Hand the reservation to support, who ask the bank whether the money has left."""
    provider.post("escalations", job.payload.reference, job.payload.cents, key=job.idempotency_key)

"""Charges a card, and tells the customer's server with a signed callback."""

import logging

from sqlalchemy import select
from sqlalchemy.dialects.sqlite import insert

from wheelsched.client import Client, NewJob

from . import provider, settings
from .app import customers, engine, outbox, payments

log = logging.getLogger("billing")


def charge(customer_id: int, reference: str, cents: int, *, key: str) -> str:
    """Charge a customer and return the charge's id. It is safe to repeat with the same `key`."""
    with engine.connect() as db:
        customer = db.execute(select(customers).filter_by(id=customer_id)).one()
    log.info("charging card %s for %s", customer.card, reference)  # worker.py masks the number
    charge_id = provider.post("charges", reference, cents, key=key, card=customer.card)
    with engine.begin() as db:
        # The callback is enqueued if and only if the payment is recorded, so a repeated charge sends no second one.
        if db.execute(insert(payments).values(reference=reference, cents=cents).on_conflict_do_nothing()).rowcount:
            outbox.add(db, callback(customer_id, customer.webhook_url, reference, cents))
    return charge_id


def callback(customer_id: int, url: str, reference: str, cents: int) -> NewJob:
    """Return the job that tells a customer's server of a payment. It needs no worker."""
    payload = {"reference": reference, "cents": cents}
    return NewJob("webhooks", payload, target={"type": "http", "url": url}, job_key=f"customer-{customer_id}", retry=settings.RETRY)


def limit_callbacks(client: Client) -> None:
    """Send each customer at most five callbacks a second. Call this once, when you deploy."""
    client.queues.set("webhooks", rate_per_key_per_s=5)

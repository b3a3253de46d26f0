"""The monthly run invoices every customer, and then sends one summary."""

import asyncio
from datetime import UTC, date, datetime

from sqlalchemy import exists, insert, literal, select

from wheelsched.worker import Fatal, current_job

from . import provider, settings
from .app import app, customers, engine, prices
from .payments import charge

FIXED_PAST_TIME = datetime(2000, 1, 1, tzinfo=UTC)


def fix_prices(month: date) -> dict[int, int]:
    """Return what each customer owes for a month. The first call stores that, because a retry must add exactly the same invoices."""
    current = select(literal(month), customers.c.id, customers.c.monthly_cents).where(~exists().where(prices.c.month == month))
    with engine.begin() as db:
        db.execute(insert(prices).from_select(["month", "customer_id", "cents"], current))
        return {price.customer_id: price.cents for price in db.execute(select(prices).filter_by(month=month))}


@app.function("months", name="start", cron="0 0 1 * *", timeout_s=settings.TIMEOUT_S)
async def start_month() -> None:
    """Invoice the month that has just ended."""
    interval = current_job(or_local=True).data_interval
    if interval is None:
        raise Fatal("a manual run needs the month, as in `wheelsched schedules run months.start --covers FROM TO`")
    month = interval.from_at.date().replace(day=1)
    owed = await asyncio.to_thread(fix_prices, month)
    # With these keys, a retry continues the same fan-out instead of starting a second one.
    # With a fixed run_at too, the invoices get the same idempotency keys if a restore loses them and this handler runs again.
    async with send_summary.options(idempotency_key=f"summary-{month}", run_at=FIXED_PAST_TIME).fan_out(month) as summary:
        await summary.add_many(
            invoice.options(idempotency_key=f"customer-{customer_id}").new(customer_id, month, cents) for customer_id, cents in owed.items()
        )


@app.function("invoices", name="invoice", timeout_s=settings.TIMEOUT_S)
async def invoice(customer_id: int, month: date, cents: int) -> int:
    """Charge the card, render the invoice and mail it. A retry skips the steps that are saved."""
    job, reference = current_job(or_local=True), f"invoice-{month:%Y-%m}-{customer_id}"
    # A step runs again if the worker dies before it is saved, so each also passes a key that is the same on every attempt.
    key = job.idempotency_key
    charge_id = await job.step("charge", lambda: asyncio.to_thread(charge, customer_id, reference, cents, key=key))
    job.log(f"{reference} was paid by {charge_id}")
    document = await job.step("render", lambda: asyncio.to_thread(provider.post, "documents", reference, cents, key=key))
    await job.step("mail", lambda: asyncio.to_thread(provider.post, "mail", reference, cents, key=key, attachment=document))
    return cents


@app.function("summaries", name="summary", timeout_s=settings.TIMEOUT_S)
def send_summary(month: date) -> None:
    """Mail the month's total. If an invoice dies, so does this job. Redrive the invoice, and then the summary."""
    job = current_job(or_local=True)
    cents = sum(child.result for child in job.iterate_children_blocking(int))
    provider.post("mail", f"summary-{month:%Y-%m}", cents, key=job.idempotency_key)

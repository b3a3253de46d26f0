"""Sets up a new database and enqueues some business, as a deployment script and a web server would."""

from datetime import timedelta

from sqlalchemy import insert

from wheelsched.client import Client

from . import orders, refunds, settings
from .app import customers, engine, metadata
from .payments import limit_callbacks


def create_customers(*monthly_cents: int, webhooks_url: str) -> None:
    """Create the tables, and one customer for each price, numbered from 1. The last one has closed their bank account."""
    metadata.create_all(engine)
    with engine.begin() as db:
        db.exec_driver_sql("PRAGMA journal_mode = WAL")
        for number, cents in enumerate(monthly_cents, 1):
            row = {"card": "4242424242424242", "webhook_url": f"{webhooks_url}/{number}", "has_account": number < len(monthly_cents)}
            db.execute(insert(customers).values(id=number, monthly_cents=cents, **row))


def main() -> None:
    create_customers(900, 2900, 9900, webhooks_url=f"{settings.PROVIDER_URL}/webhooks")
    with Client() as client:
        limit_callbacks(client)
        client.schedules.run("months.start", data_interval=("2027-03-01T00:00:00Z", "2027-04-01T00:00:00Z"))
    orders.place(1, customer_id=1, cents=1500)
    orders.pay(1)
    orders.place(2, customer_id=2, cents=4000, hold=timedelta(seconds=2))
    refunds.request(refunds.Refund("refund-1", customer_id=2, cents=500))


if __name__ == "__main__":
    main()

"""What all parts share: the wheelsched app, the database and its outbox."""

import sqlite3

from sqlalchemy import Boolean, Column, Date, Integer, MetaData, NullPool, String, Table, create_engine

from wheelsched.outbox import Outbox
from wheelsched.worker import App

from . import settings

app = App(lease_s=settings.LEASE_S, retry=settings.RETRY)
engine = create_engine("sqlite://", creator=lambda: sqlite3.connect(settings.DATABASE, timeout=60), poolclass=NullPool)
outbox = Outbox(engine)

metadata = MetaData()
outbox.define_table(metadata)
customers = Table(
    "customers",
    metadata,
    Column("id", Integer, primary_key=True),
    Column("card", String, nullable=False),
    Column("monthly_cents", Integer, nullable=False),
    Column("webhook_url", String, nullable=False),
    Column("has_account", Boolean, nullable=False, default=True),
)
prices = Table(  # what each customer owes for a month, fixed when its run starts
    "prices",
    metadata,
    Column("month", Date, primary_key=True),
    Column("customer_id", Integer, primary_key=True),
    Column("cents", Integer, nullable=False),
)
orders = Table(
    "orders",
    metadata,
    Column("id", Integer, primary_key=True),
    Column("customer_id", Integer, nullable=False),
    Column("cents", Integer, nullable=False),
    Column("state", String, nullable=False),  # open, paid or released
)
payments = Table("payments", metadata, Column("reference", String, primary_key=True), Column("cents", Integer, nullable=False))

"""An outbox relay as a process of its own, for tests that kill it."""

from __future__ import annotations

from wheelsched.client import Client
from wheelsched.outbox import Outbox, Relay


def run_relay(library: str, database_url: str, node_urls: list[str]) -> None:
    """Relay until killed. PostgreSQL shows the connection under the library's name."""
    database = f"{database_url}&application_name={library}"
    if library == "sqlalchemy":
        from sqlalchemy import create_engine

        database = create_engine(database.replace("postgresql:", "postgresql+psycopg:"))
    Relay(Outbox(database), Client(node_urls), poll_s=0.02, batch_size=10, lease_s=1).run()

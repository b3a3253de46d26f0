"""The transactional outbox: create a job if and only if a transaction of your own database commits. See docs/guides/outbox.md.

    outbox = Outbox(engine)                                 # a SQLAlchemy engine, or a psycopg connection string

    with session.begin():
        session.add(order)
        outbox.add(session, ship.new({"order": order.id}))

    wheelsched worker shop.tasks:app --outbox shop.db:outbox

Guarantees:

- Each committed row makes exactly one job. A row holds its idempotency key and a request that never changes, and is deleted only after the
  server has acknowledged the job. A relay that dies in between sends the same request again.
- A row that the server rejects is kept with its error, and holds up no other row. One that a relay's token may not send waits for
  another relay.
- Committed rows with the same queue and job key become jobs in the order in which they were added, however many relays run.

A relay leases rows so that other relays do not send them too, but no guarantee depends on that. A row that is sent twice makes one job, and
a row is sent only after the earlier rows of its key have been answered. So a lease may expire at any time, and a table may lack the column.

Read `outbox.py` first, then `relay.py` and `scans.py`. `storage.py` says what a database library has to provide. `sqlalchemy.py` and
`psycopg.py` provide it, and each is imported only for an outbox that uses its library.
"""

from wheelsched.outbox.outbox import Outbox
from wheelsched.outbox.relay import Relay
from wheelsched.outbox.storage import RejectedRow

__all__ = ["Outbox", "RejectedRow", "Relay"]

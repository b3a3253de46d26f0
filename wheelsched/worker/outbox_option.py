"""Turns a value of `--outbox` into outboxes. It is either the name of a Python object or a database's URL."""

from __future__ import annotations

from pkgutil import resolve_name

from wheelsched.core.masking import hides_frames
from wheelsched.outbox import Outbox
from wheelsched.worker.options import UsageError


def is_import_name(name: str) -> bool:
    """Return True for MODULE:NAME. Python would take a path such as `./tasks.py` for a relative import, and raise `TypeError`."""
    return name.count(":") == 1 and all(name.split(":")) and not name.startswith(".")


def load_outboxes(name: str) -> list[Outbox]:
    """Return the outbox, or the list of outboxes, that `name` refers to."""
    if "://" in name:
        return [_open_url(name)]
    if "=" in name or "@" in name:  # It may be a connection string with a password, so it is not repeated.
        raise UsageError("--outbox is not MODULE:OUTBOX or a URL, such as shop.db:outbox or postgresql://shop@db/shop")
    if not is_import_name(name):
        raise UsageError(f"--outbox {name!r} is not MODULE:OUTBOX or a URL, such as shop.db:outbox or postgresql://shop@db/shop")
    try:
        found = resolve_name(name)
    except (ImportError, AttributeError) as error:
        raise UsageError(f"cannot load --outbox {name}: {error}") from error
    outboxes = found if isinstance(found, list) else [found]
    if not all(isinstance(outbox, Outbox) for outbox in outboxes):
        raise UsageError(f"--outbox {name} has the type {type(found).__name__}; expected an Outbox")
    return outboxes


@hides_frames
def _open_url(url: str) -> Outbox:
    """Return the outbox in the default table, without connecting. No error quotes the URL, which may have a password."""
    authority, _, path = url.partition("://")[2].partition("/")
    # A driver would take a part of such a password for the host or the port, and name that in its errors.
    if authority.count("@") > 1 or (authority and "@" in path.partition("?")[0]):
        raise UsageError("--outbox has a misplaced @; percent-encode any @ or / in the user's name and the password")
    if url.startswith(("postgresql://", "postgres://")):
        try:
            return Outbox(url)
        except ImportError:
            raise UsageError("--outbox needs psycopg for a PostgreSQL URL; run pip install 'psycopg[binary]'") from None
        except ValueError:
            raise UsageError(
                "--outbox is not a URL that libpq accepts; percent-encode the password, and leave out a library's own parameters, "
                "such as Prisma's schema"
            ) from None
    try:
        import sqlalchemy
    except ImportError:
        raise UsageError("--outbox needs SQLAlchemy unless the URL begins with postgresql://; run pip install sqlalchemy") from None
    try:
        engine = sqlalchemy.create_engine(url)
    except ImportError as error:
        raise UsageError(
            f"--outbox needs the database's driver, {error.name}; install it, or name another, as in mysql+pymysql://"
        ) from None
    except (sqlalchemy.exc.ArgumentError, TypeError, ValueError):
        raise UsageError("--outbox is not a URL that SQLAlchemy accepts, such as mysql+pymysql://shop@db/shop") from None
    if engine.dialect.is_async:
        raise UsageError(f"--outbox names the asynchronous driver {engine.driver}; name a blocking one")
    return Outbox(engine)

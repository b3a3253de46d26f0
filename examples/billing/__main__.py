"""Starts a node, a worker and the stand-in in a temporary folder, does a month's business, and prints the books."""

import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from wheelsched.client import Client

from .stand_in import StandIn

WHEELSCHED = (sys.executable, "-m", "wheelsched.cli")
WORKER = (*WHEELSCHED, "worker", f"{__package__}.worker:app")
ENTRY_COUNT = 19  # what sample.py leaves in the books
WAIT_S = 120


@contextmanager
def running(*command: str) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        try:
            yield process
        finally:
            process.terminate()


def main() -> None:
    with TemporaryDirectory() as folder, ExitStack() as stack:
        node = stack.enter_context(
            running(*WHEELSCHED, "dev", "--data-dir", f"{folder}/node", "--port", "0", "--json", "--log-level", "warning")
        )
        assert node.stdout is not None
        url = json.loads(node.stdout.readline())["url"]
        with Client(url) as client:
            stand_in = StandIn(Path(folder, "provider.sqlite3"), client.signing_secrets.get("127.0.0.1")[0].secret)
        provider_url = stack.enter_context(stand_in.serving())
        os.environ.update(WHEELSCHED_URL=url, BILLING_PROVIDER_URL=provider_url, BILLING_DATABASE=f"{folder}/billing.sqlite3")
        subprocess.run([*WORKER, "--schedules", "sync"], check=True)
        subprocess.run([sys.executable, "-m", f"{__package__}.sample"], check=True)
        stack.enter_context(running(*WORKER, "--outbox", f"{__package__}.worker:outbox"))
        give_up = time.monotonic() + WAIT_S
        while len(books := stand_in.books()) < ENTRY_COUNT:
            if time.monotonic() > give_up:
                sys.exit(f"only {len(books)} of {ENTRY_COUNT} entries are in the books after {WAIT_S} s")
            time.sleep(0.2)
    print("\nThe provider's books:")
    for entry in sorted(books, key=lambda entry: entry.reference):
        print(f"  {entry.reference:<20}{entry.service:<14}{entry.cents / 100:>8.2f}")


if __name__ == "__main__":
    main()

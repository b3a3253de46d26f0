"""The client of the provider that charges cards, transfers money, renders documents and sends mail."""

import json
from urllib.request import Request, urlopen

from . import settings


def post(service: str, reference: str, cents: int, *, key: str | None, **details: object) -> str:
    """Send a request and return the provider's id for it. The provider ignores a repeated `key`."""
    headers = {"Content-Type": "application/json"} | ({} if key is None else {"Idempotency-Key": key})
    body = json.dumps({"reference": reference, "cents": cents, **details}).encode()
    with urlopen(Request(f"{settings.PROVIDER_URL}/{service}", body, headers), timeout=30) as response:
        return str(json.load(response)["id"])

"""Sends requests with any kind of token to a node in the same process, without a socket, to test what each token may do."""

from __future__ import annotations

import json
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from multidict import CIMultiDict

from tests.harness.http import Body
from tests.harness.node import DirectNode
from wheelsched.api import Api
from wheelsched.api.context.request import Response

ADMIN = "an-admin-token-of-the-file-of-this-node"
SCOPES = ("produce", "work", "read", "operate", "admin")


class Called:
    """A response. In `text`, request ids are replaced by a constant so that responses can be compared."""

    def __init__(self, response: Response) -> None:
        self.status, self.headers = response.status, b"".join(response.headers).decode()
        self.text = re.sub(r"req_[0-9a-f]+", "REQUEST", response.body.decode())

    @property
    def json(self) -> Any:
        return json.loads(self.text)

    def __repr__(self) -> str:
        return f"{self.status} {self.text}"


class Callers:
    """Sends requests to a node. They carry the admin token unless `token` gives another; None sends no `Authorization` header."""

    def __init__(self, node: DirectNode) -> None:
        self.node = node
        self.api = Api(node.node)

    async def call(
        self, method: str, path: str, body: Any = None, *, token: str | None = ADMIN, tenant: str = "", **headers: str
    ) -> Called:
        sent = CIMultiDict({"Host": "127.0.0.1", **{name.replace("_", "-"): value for name, value in headers.items()}})
        if token is not None:
            sent["Authorization"] = f"Bearer {token}"
        if tenant:
            sent["Wheelsched-Tenant"] = tenant
        data = body if isinstance(body, bytes) else b"" if body is None else json.dumps(body).encode()
        response, _ = await self.node.while_running(self.api.handle(method, path, sent, Body(data)))
        if response.download is not None:
            response.body = b"".join([piece async for piece in response.download.pieces])
        return Called(response)

    async def ok(self, method: str, path: str, body: Any = None, **options: Any) -> Any:
        """Send a request that must succeed, and return the response's JSON."""
        called = await self.call(method, path, body, **options)
        assert called.status < 300, called
        return called.json if called.text else None

    async def token(self, *scopes: str, tenant: str | None = "acme", **fields: Any) -> str:
        """Create a token and return its secret. With `tenant=None`, it is a cluster token."""
        body = {"name": "-".join(scopes), "scopes": scopes, "tenant": tenant} | fields
        token: str = (await self.ok("POST", "/v1/tokens", body))["token"]
        return token


@asynccontextmanager
async def open_callers(folder: Path, **settings: dict[str, Any]) -> AsyncIterator[Callers]:
    """Run a node that requires tokens and has the tenants acme and bolt."""
    file = folder / "admin-token"
    file.write_text(f"{ADMIN}\n")
    node = DirectNode(settings={"auth": {"mode": "token", "admin_token_file": str(file)}} | settings)
    await node.open()
    try:
        callers = Callers(node)
        for tenant in ("acme", "bolt"):
            await callers.ok("PUT", f"/v1/tenants/{tenant}")
        yield callers
    finally:
        await node.close()

"""Sends a check's requests. They return plain JSON, so the codes and fields of any release pass through."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Final
from urllib.parse import urlencode

from wheelsched.cli.shared.node_client import NodeConnection
from wheelsched.core.limits import PAGE_MAX

_FIRST_PAGE: Final = 10

Document = dict[str, Any]


@dataclass(frozen=True, slots=True)
class TenantApi:
    """Reads one tenant, or the cluster if `tenant` is empty. All tenants share the connection."""

    remote: NodeConnection
    tenant: str = ""

    def get(self, path: str, **query: object) -> Any:
        given = urlencode({name: value for name, value in query.items() if value}, doseq=True)
        headers = {"Wheelsched-Tenant": self.tenant} if self.tenant else None
        return self.remote.call("GET", f"{path}?{given}" if given else path, headers=headers)

    def pages(self, path: str, **query: object) -> Iterator[Document]:
        """Yield a listing's pages. They start small, because a check usually needs only the newest few items."""
        limit, cursor = _FIRST_PAGE, None
        while True:
            page = self.get(path, **query, limit=limit, cursor=cursor)
            yield page
            if (cursor := page["next_cursor"]) is None:
                return
            limit = min(limit * 10, PAGE_MAX)

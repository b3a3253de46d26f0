"""Splits a worker's HTTP requests into protocol operations, so that scenarios need not care which endpoint or batch carried them."""

from __future__ import annotations

import json
import re
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Literal, cast

Kind = Literal["claim", "heartbeat", "acknowledge", "checkpoint", "complete", "release", "blob", "other"]


@dataclass
class Call:
    """One operation that the worker requested. A batch request makes one call for each item.

    Attributes:
        url: The proxy URL that the request was sent to.
        fields: The request body, or the item of the batch.
        item_index: The position of this call's result in the response's `results_field`, if it is an item of a batch.
        status: The status that the worker was sent for this call, or None if it has had no response.
        reply: The response body, or this call's entry in `results`.
        is_open: The request is still waiting for its response.
    """

    kind: Kind
    url: str
    fields: dict[str, Any]
    token: str | None = None
    item_index: int | None = None
    received_at_s: float = field(default_factory=time.monotonic)
    answered_at_s: float = 0.0
    status: int | None = None
    reply: dict[str, Any] = field(default_factory=dict)
    is_open: bool = True
    results_field: str = "results"
    headers: Mapping[str, str] = field(default_factory=dict)

    def record_response(self, status: int, document: dict[str, Any]) -> None:
        self.answered_at_s = time.monotonic()
        if self.item_index is not None and status == 200:
            result = document[self.results_field][self.item_index]
            self.status, self.reply = result["status"], result.get("problem", result)
        else:
            self.status, self.reply = status, document

    def __str__(self) -> str:
        outcome = f" {self.fields.get('outcome')!r}" if self.kind == "complete" else ""
        response = self.status or ("open" if self.is_open else "no response")
        return f"{self.kind}{outcome} -> {response}"


def json_object(body: bytes) -> dict[str, Any]:
    """Return the JSON object in `body`, or an empty one if it holds anything else."""
    try:
        document = json.loads(body)
    except ValueError:
        return {}
    return document if isinstance(document, dict) else {}


def calls_of(url: str, path: str, body: bytes) -> list[Call]:
    """Return the calls in a request. A malformed request still makes one call, which records how the node rejected it."""
    fields = json_object(body)

    def items(name: str, kind: Kind, results_field: str = "results") -> list[Call]:
        batch = fields.get(name)
        if not isinstance(batch, list):
            return []
        return [
            Call(kind, url, item, item.get("token"), index, results_field=results_field)
            for index, item in enumerate(batch)
            if isinstance(item, dict)
        ]

    if path == "/v1/claims" or re.fullmatch(r"/v1/queues/[^/]+:claim", path):
        return [Call("claim", url, fields), *items("completions", "complete")]
    if single := re.fullmatch(r"/v1/attempts/([^/]+):(heartbeat|acknowledge|checkpoint|complete|release)", path):
        return [Call(cast(Kind, single[2]), url, fields, single[1])]
    if path == "/v1/attempts:heartbeat" and (calls := items("heartbeats", "heartbeat")):
        return calls
    if path == "/v1/attempts:acknowledge" and (calls := items("acknowledgements", "acknowledge")):
        return calls + items("completions", "complete", "completion_results")
    if path == "/v1/attempts:complete" and (calls := items("completions", "complete")):
        return calls
    return [Call("blob" if path.startswith("/v1/blobs/") else "other", url, fields)]

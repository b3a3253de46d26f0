"""Request and response models for broadcasts."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from wheelsched.core import limits
from wheelsched.core.schemas.base import Json, Name, RequestModel, ResponseModel


class NewBroadcast(RequestModel, kw_only=True):
    """A message for every subscriber of `channel`. `payload` can have up to 1 MiB."""

    channel: Name
    payload: Json


class BroadcastBatch(RequestModel, kw_only=True):
    messages: Annotated[list[NewBroadcast], Meta(min_length=1, max_length=limits.BATCH_ITEMS_MAX)]


class BroadcastInfo(ResponseModel, kw_only=True):
    channel: Name
    payload: Json


class BroadcastList(ResponseModel, kw_only=True):
    """Messages in the order published. `missed` is true if messages after the request's cursor may have been lost."""

    messages: list[BroadcastInfo]
    next_cursor: str
    missed: bool

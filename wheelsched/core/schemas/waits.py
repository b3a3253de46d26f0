"""The requests and responses of waits and signals."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Raw

from wheelsched.core import limits
from wheelsched.core.schemas.base import RequestModel, ResponseModel

_Name = Annotated[str, Meta(min_length=1, max_length=limits.WAIT_NAME_LENGTH_MAX, description="Identifies the wait within its job.")]


class WaitRequest(RequestModel, kw_only=True):
    name: _Name
    timeout_s: Annotated[float, Meta(ge=0, le=limits.BACKOFF_S_MAX, description="A later request can shorten the wait, but not extend it.")]


class WaitInfo(ResponseModel, kw_only=True):
    ended: Annotated[dict[str, Raw], Meta(description="The job's waits that have ended, each with its signal, or null after a timeout.")]


class SignalRequest(RequestModel, kw_only=True):
    name: _Name
    value: Annotated[Raw, Meta(description="Any JSON value but null.")]


class SignalInfo(ResponseModel, kw_only=True):
    is_first: Annotated[bool, Meta(description="False if an earlier signal with this name has another value, which stays.")]

"""What requests say of flows."""

from __future__ import annotations

from typing import Annotated

from msgspec import UNSET, Meta, Raw, UnsetType

from wheelsched.contract.names import WhenName
from wheelsched.contract.shapes import JobContent, Model, Name
from wheelsched.core.limits import FLOW_TASKS_MAX


class FlowTask(JobContent, kw_only=True):
    """A task of a flow. Its queue is its own name by default; payload and priority are the flow's."""

    queue: Name | UnsetType = UNSET
    after: Annotated[list[Name], Meta(max_length=FLOW_TASKS_MAX, description="Tasks of this flow that come first.")] | UnsetType = UNSET
    when: Annotated[WhenName, Meta(description="Start if all of those succeeded (the default), or once they have ended.")] | UnsetType = (
        UNSET
    )


class FlowTasks(Model, kw_only=True):
    """A job's `tasks`, which are decoded one by one: msgspec does not say in which member of a mapping it found a fault."""

    tasks: Annotated[dict[str, Raw], Meta(min_length=1, max_length=FLOW_TASKS_MAX)]


class FlowClear(Model, kw_only=True):
    """Which tasks run again; without `tasks` all that ended otherwise than SUCCEEDED."""

    tasks: Annotated[list[Name], Meta(min_length=1, max_length=FLOW_TASKS_MAX)] | UnsetType = UNSET
    following: Annotated[bool, Meta(description="And all that come after them.", extra_json_schema={"default": True})] | UnsetType = UNSET

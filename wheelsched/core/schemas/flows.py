"""Request models for flows and their tasks."""

from __future__ import annotations

from typing import Annotated

from msgspec import UNSET, Meta, Raw, UnsetType

from wheelsched.core.limits import FLOW_TASKS_MAX
from wheelsched.core.schemas.base import Name, RequestModel
from wheelsched.core.schemas.enums import WhenName
from wheelsched.core.schemas.jobs import CommonJobRequestFields


class FlowTask(CommonJobRequestFields, kw_only=True):
    """One task of a flow. Its queue defaults to its name, and its payload and priority default to the flow's. Its retention defaults to the
    flow's own, or else to that of the task's queue.
    """

    queue: Name | UnsetType = UNSET
    after: (
        Annotated[
            list[Name],
            Meta(
                max_length=FLOW_TASKS_MAX, description="The tasks of this flow that must come first, each listed once. A cycle is rejected."
            ),
        ]
        | UnsetType
    ) = UNSET
    when: (
        Annotated[
            WhenName,
            Meta(
                description=(
                    "`succeeded` (the default) starts the task if all tasks in `after` succeeded. `ended` starts it once they have "
                    "all finished. `failed` starts it once they have all finished and at least one has failed; otherwise it is SKIPPED."
                )
            ),
        ]
        | UnsetType
    ) = UNSET


class RawFlowTasksSchema(RequestModel, kw_only=True):
    """The `tasks` of a flow by name, each still as raw JSON.

    The tasks are decoded one by one so that an error can name its task. msgspec does not say which value of a mapping is invalid.
    """

    tasks: Annotated[dict[str, Raw], Meta(min_length=1, max_length=FLOW_TASKS_MAX)]


class FlowClear(RequestModel, kw_only=True):
    """The tasks to rerun. Without `tasks`, every task that finished without succeeding is rerun."""

    null_means_omitted = False

    tasks: Annotated[list[Name], Meta(min_length=1, max_length=FLOW_TASKS_MAX)] | UnsetType = UNSET
    following: (
        Annotated[bool, Meta(description="Also rerun every task downstream of the listed ones.", extra_json_schema={"default": True})]
        | UnsetType
    ) = UNSET

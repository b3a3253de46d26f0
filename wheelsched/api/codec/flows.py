"""What is particular to flows on the way in: their graph is read and checked, and many of them start one after the other."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from graphlib import CycleError, TopologicalSorter
from typing import Final

from msgspec import UNSET

from wheelsched.cluster.replication.proposals import command_bytes
from wheelsched.cluster.routing.router import FORWARD_BYTES_MAX
from wheelsched.core import limits
from wheelsched.core.errors import WheelschedError
from wheelsched.core.schemas import flows as contract
from wheelsched.core.schemas import strict_json
from wheelsched.core.schemas.base import check_name, given
from wheelsched.core.schemas.jobs import HttpTarget, JobPatch, JobTemplate
from wheelsched.core.schemas.problem import Fault, inside, invalid, refuse
from wheelsched.model.commands import Create, CreateFlow, Reply
from wheelsched.model.flows import FlowTask, encode_graph
from wheelsched.node import Node

# (priority, payload, spec) of a task in the given queue, read as those of any job.
ReadContent = Callable[[contract.FlowTask, str, list[Fault]], tuple[int, bytes, bytes]]

_OF_TASKS: Final = ("target", "retry", "timeout_s", "start_deadline_s")


def misplaced(model: JobTemplate | JobPatch) -> list[Fault]:
    """What is wrong with a body if its job is a flow."""
    return [
        {"pointer": f"/{name}", "detail": f"{name} does not apply to a job that has tasks; set it on each task that needs it"}
        for name in _OF_TASKS
        if getattr(model, name, UNSET) is not UNSET
    ]


def graph_of(tasks: bytes, read_content: ReadContent) -> bytes:
    """`JobSpec.graph` from the JSON of `tasks`."""
    by_name = strict_json.decode_part(contract.FlowTasks, b'{"tasks":%b}' % tasks).tasks
    places = {name: place for place, name in enumerate(by_name)}
    graph = []
    for name, body in by_name.items():
        pointer = f"/tasks/{strict_json.escape_pointer(name)}"
        check_name(name, pointer, "task")
        with inside(pointer, f"task {name}: "):
            graph.append(_task(name, strict_json.decode_part(contract.FlowTask, bytes(body)), places, read_content))
    try:
        TopologicalSorter({place: task.after for place, task in enumerate(graph)}).prepare()
    except CycleError as error:
        cycle = " → ".join(graph[place].name for place in error.args[1])
        raise invalid("/tasks", f"the tasks form a dependency cycle: {cycle}; remove one of these dependencies from after") from None
    return encode_graph(graph)


def _task(name: str, model: contract.FlowTask, places: Mapping[str, int], read_content: ReadContent) -> FlowTask:
    queue = given(model.queue, name)
    check_name(queue, "/queue", "queue")
    after: dict[str, int] = {}
    for index, other in enumerate(model.after or ()):
        if other == name or other in after or other not in places:
            fault = "is the task itself" if other == name else "is listed twice" if other in after else "is not a task of this flow"
            raise invalid(f"/after/{index}", f"{strict_json.shown(other)} in after {fault}; list other tasks of the flow, each once")
        after[other] = places[other]
    when = given(model.when, "succeeded")
    if when == "failed" and not after:
        raise invalid("/when", "when is failed, but after is empty, so the task could never run; list the tasks whose failure starts it")
    faults: list[Fault] = []
    priority, payload, spec = read_content(model, queue, faults)
    if faults:
        raise refuse(faults)
    # A task with a text body has no use for a copy of the flow's payload.
    inherits_payload = model.payload is UNSET and not (isinstance(model.target, HttpTarget) and model.target.body is not UNSET)
    priority, payload = -1 if model.priority is UNSET else priority, b"" if inherits_payload else payload
    return FlowTask(name, queue, spec, tuple(after.values()), when != "succeeded", priority, payload, when == "failed")


async def propose_in_turns(node: Node, commands: Sequence[Create]) -> list[Reply]:
    """A batch with flows or job keys in it. Proposed at once, 100 wide flows would keep all other jobs waiting for half a second."""
    node.queues.note_all(commands)
    replies: list[Reply] = []
    for turn in _turns(commands):
        try:
            replies += await node.propose_many(turn)
        except WheelschedError as error:
            if not replies:
                raise
            replies += [Reply(error.code, error.detail)] * len(turn)
            return replies + [Reply("unavailable", "the job was not accepted; send it again")] * (len(commands) - len(replies))
    return replies


def _turns(commands: Sequence[Create]) -> Iterator[Sequence[Create]]:
    """A turn fits into one message to a leader, so that jobs with the same key are applied in the order given."""
    start = width = size = 0
    for end, command in enumerate(commands, 1):
        width += command.width if isinstance(command, CreateFlow) else 0
        size += command_bytes(command)
        if end == len(commands) or width >= limits.FLOW_TASKS_MAX or size + command_bytes(commands[end]) > FORWARD_BYTES_MAX:
            yield commands[start:end]
            start, width, size = end, 0, 0

"""Passes new jobs through an app's `on_enqueue` hooks, once each."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from msgspec.structs import asdict, astuple, replace

from wheelsched.client import Codec, NewJob
from wheelsched.client.codec import seal_work

EnqueueHook = Callable[[NewJob], NewJob | None]

# The label that chooses among the named handlers of a queue.
NAME_LABEL: Final = "task"


class PreparedJob(NewJob, frozen=True, dict=True):
    """A `NewJob` that a task has made, so that a fan-out must not pass it to the hooks again. It equals a `NewJob` with the same fields."""

    @property
    def task(self) -> Any:
        """The `Task` that made the job, or None after pickling."""
        return self.__dict__.get("task")

    @property
    def _codec(self) -> Codec | None:
        return None if self.task is None else self.task._producer.codec

    @property
    def _time_zone(self) -> str | None:
        return None if self.task is None else self.task._call_zone

    @property
    def _decorator_options(self) -> Mapping[str, Any]:
        return {} if self.task is None else self.task.options

    def replace(self, **changes: Any) -> NewJob:
        return prepared(super().replace(**changes), self.task)

    def _with_options(self, options: Mapping[str, Any]) -> NewJob:
        if self.task is None:
            return super()._with_options(options)
        labelled: NewJob = self.task._labelled(super()._with_options(options))
        return labelled

    def __eq__(self, other: object) -> bool:
        return astuple(self) == astuple(other) if isinstance(other, NewJob) else NotImplemented

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __hash__(self) -> int:
        return hash(NewJob(**asdict(self)))

    def __repr__(self) -> str:
        return repr(NewJob(**asdict(self)))


def prepared(new: NewJob, task: Any) -> PreparedJob:
    """Mark `new` as made by `task`, and apply the app's codec at once, because any client or outbox may be given the job."""
    if task is not None and (codec := task._producer.codec) is not None:
        new = replace(new, **seal_work(codec, {name: getattr(new, name) for name in ("payload", "payload_ref", "target", "tasks")}))
    marked = new if isinstance(new, PreparedJob) else PreparedJob(**asdict(new))
    marked.__dict__["task"] = task
    return marked


def call_hook(hook: EnqueueHook, new: NewJob) -> NewJob:
    """Return the job that `hook` makes of `new`."""
    if not isinstance(changed := hook(new), NewJob | None):
        raise TypeError(f"the on_enqueue hook {hook!r} returned a {type(changed).__name__}; return job.replace(...), or None")
    return new if changed is None else changed


def changed_labels(before: Mapping[str, str], new: NewJob) -> dict[str, str]:
    """Return the labels that hooks have added or changed. Decoding the payload may need them."""
    return {name: value for name, value in (new.labels or {}).items() if before.get(name) != value}


def apply_hooks(hooks: Sequence[EnqueueHook], new: NewJob, repair: Callable[[NewJob], NewJob] = lambda new: new) -> NewJob:
    """Return the job after all hooks, which also see each payload of a flow's steps. `repair` follows each hook that makes a change."""
    given, payload, labels = new.tasks or {}, new.payload, dict(new.labels or {}) if new.tasks else {}
    for hook in hooks:
        if (changed := call_hook(hook, new)) is not new:
            new = repair(changed)
    if not hooks or not new.tasks:
        return new
    # A hook that has changed a step's payload itself must not get that payload a second time.
    untouched = {name for name, step in new.tasks.items() if name in given and step.get("payload") is given[name].get("payload")}
    steps = {name: _hooked_step(hooks, name, step, labels) if name in untouched else step for name, step in new.tasks.items()}
    if new.payload is not payload:  # A step without a payload gets the flow's, but not the labels that decoding it may need.
        inheriting = {name: step for name, step in steps.items() if "payload" not in step and not step.get("payload_ref")}
        steps |= {name: _with_labels(step, changed_labels(labels, new)) for name, step in inheriting.items()}
    return new.replace(tasks=steps)


def name_of_call(payload: Any) -> dict[str, str]:
    """Return the label of the function that `payload` calls, if any. A worker cannot find that name in an encoded payload."""
    match payload:
        case {"task": str(name), **rest} if rest and rest.keys() <= {"args", "kwargs"}:
            return {NAME_LABEL: name}
    return {}


def _with_labels(step: Mapping[str, Any], labels: Mapping[str, str]) -> Mapping[str, Any]:
    return {**step, "labels": {**(step.get("labels") or {}), **labels}} if labels else step


def _hooked_step(hooks: Sequence[EnqueueHook], name: str, step: Mapping[str, Any], flow_labels: Mapping[str, str]) -> Mapping[str, Any]:
    """Return a step after the hooks. `flow_labels` must be as the caller gave them, so that a label which a hook sets counts as new."""
    if step.get("payload") is None or step.get("target"):
        return step
    labels = {**flow_labels, **(step.get("labels") or {})}
    new = apply_hooks(hooks, NewJob(step.get("queue") or name, step["payload"], labels=dict(labels)))
    if new.payload is not step["payload"]:
        step = _with_labels(step, {**name_of_call(step["payload"]), **(step.get("labels") or {}), **changed_labels(labels, new)})
    return {**step, "payload": new.payload}

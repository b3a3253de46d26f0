"""Runs scenarios against a worker command, and collects the results."""

from __future__ import annotations

import asyncio
import shutil
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import AsyncExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from sdk.conformance.rules import RuleBroken
from sdk.conformance.scenarios import SCENARIOS
from sdk.conformance.trial import Trial
from sdk.conformance.worker_process import WorkerDidNotStart
from tests.harness.process import NodeProcess

# Scenarios mostly wait, so a few at once shorten the run without loading the machine.
SCENARIOS_AT_ONCE: Final = 4


@dataclass(frozen=True)
class Result:
    """How one scenario ended.

    Attributes:
        broken: The rule that the worker broke, or None if it passed.
        notes: Indented lines: the evidence for a failure, or why a scenario that passed had to be repeated.
    """

    scenario: str
    broken: RuleBroken | None = None
    notes: Sequence[str] = ()

    def __str__(self) -> str:
        return "\n".join([f"FAIL {self.scenario}: {self.broken}" if self.broken else f"ok   {self.scenario}", *self.notes])


@dataclass(frozen=True)
class Report:
    results: Sequence[Result]

    @property
    def passed(self) -> bool:
        return not any(result.broken for result in self.results)

    @property
    def summary(self) -> str:
        broken = [result.broken.rule for result in self.results if result.broken]
        counts = f"{len(self.results) - len(broken)} passed, {len(broken)} failed"
        return (
            f"{counts}. Broken rules: {', '.join(dict.fromkeys(broken))}. See docs/reference/worker-protocol.md."
            if broken
            else f"{counts}."
        )

    def __str__(self) -> str:
        return "\n".join([*map(str, self.results), self.summary])


@dataclass(frozen=True)
class Suite:
    """Runs scenarios on one node, in which each has its own queue. Get one from `open_suite`."""

    node_url: str
    folder: Path

    async def run_scenario(self, command: Sequence[str], name: str) -> Result:
        """Play the scenario with each of its timings, until the worker passes or the slowest has failed."""
        result = Result(name)
        for timing in SCENARIOS[name].timings:
            cleanup = AsyncExitStack()
            trial = Trial(command, self.node_url, self.folder, timing, cleanup)
            try:
                await SCENARIOS[name].play(trial)
            except RuleBroken as broken:
                result = Result(name, broken, trial.evidence())
            else:
                notes = [f"  passed only with longer times; the first try broke {result.broken}"] if result.broken else []
                return Result(name, None, notes)
            finally:
                await _close_completely(cleanup)
        return result

    async def run(self, command: Sequence[str], names: Sequence[str], on_result: Callable[[Result], object] | None = None) -> Report:
        room = asyncio.Semaphore(SCENARIOS_AT_ONCE)

        async def run_one(name: str) -> Result:
            async with room:
                result = await self.run_scenario(command, name)
            if on_result is not None:
                on_result(result)
            return result

        try:
            async with asyncio.TaskGroup() as group:
                tasks = [group.create_task(run_one(name), name=name) for name in names]
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None  # scenarios that run together fail for the same reason
        return Report([task.result() for task in tasks])


async def _close_completely(cleanup: AsyncExitStack) -> None:
    """Run all of a trial's cleanup, even if an error in another scenario cancels this one meanwhile."""
    closing = asyncio.ensure_future(cleanup.aclose())
    try:
        await asyncio.shield(closing)
    finally:
        await closing


@contextmanager
def open_suite() -> Iterator[Suite]:
    """Start a node in a temporary folder, and remove both afterwards."""
    with tempfile.TemporaryDirectory(prefix="wheelsched-conformance-") as folder:
        node = NodeProcess(Path(folder) / "node")
        try:
            yield Suite(node.start(), Path(folder))
        finally:
            node.kill()


def check_worker(command: Sequence[str], scenarios: Sequence[str] = (), *, on_result: Callable[[Result], object] | None = None) -> Report:
    """Run the named scenarios, or all of them, and call `on_result` as each one ends.

    Raises `WorkerDidNotStart` if the command does not start a worker, and ValueError for an unknown scenario.
    """
    if isinstance(command, str):
        raise TypeError(f"command must be a list of words, not the string {command!r}")
    if not command:
        raise WorkerDidNotStart("the command is empty")
    if shutil.which(command[0]) is None:
        raise WorkerDidNotStart(f"there is no executable program {command[0]!r}")
    for name in scenarios:
        if name not in SCENARIOS:
            raise ValueError(f"unknown scenario {name!r}; expected one of {', '.join(SCENARIOS)}")
    with open_suite() as suite:
        return asyncio.run(suite.run(command, scenarios or list(SCENARIOS), on_result))

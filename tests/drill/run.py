"""One run of the drill: start everything, play the actions, let the jobs finish, go quiet, and audit."""

from __future__ import annotations

import itertools
import random
import time
from collections.abc import Collection
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from contextlib import ExitStack
from pathlib import Path
from typing import Final

# Importing a module registers its actions.
from tests.drill import batch_actions, celery_actions, incidents, ledger_actions, option_actions, step_actions, wait_actions  # noqa: F401
from tests.drill.actions import LANES, Action, Scene, name_of, upgrade
from tests.drill.audit import Evidence
from tests.drill.deployment import TENANTS, Deployment
from tests.drill.disasters import DISASTERS
from tests.drill.healthy import run_healthy_phase
from tests.drill.operators import Operator
from tests.drill.quiet import limit_idle_queue, run_quiet_phase
from tests.drill.resources import tree_with_retention
from tests.harness.releases import RELEASES, ROOT, release_tree
from wheelsched.core.errors import NotFound

ACTION_NAMES: Final = tuple(function.__name__ for function in (upgrade, *itertools.chain(*LANES.values())))
MONTH_INTERVAL_S: Final = 5


def run_drill(folder: Path, seed: int, minutes: float, names: Collection[str], retention_s: int = 0) -> Evidence:
    """Play each of the named actions once, and again until `minutes` have passed. Return the evidence for the audit.

    With `retention_s`, the nodes and the SDKs are a copy of this checkout that keeps finished jobs for that long, and there is no upgrade.
    """
    is_upgraded = not retention_s and upgrade.__name__ in names
    end_s = time.monotonic() + 60 * minutes
    with ExitStack() as stack:
        own_tree = tree_with_retention(folder / "tree", retention_s) if retention_s else ROOT
        tree = release_tree(RELEASES[-1]) if is_upgraded else own_tree
        deployment = Deployment(folder, seed, tree, stack, measures_resources=retention_s > 0)
        operator = Operator(deployment)
        # Until the upgrade, avoid the known faults of the last release: it leaks into job logs, and cancels a fan-out that it interrupts.
        deployment.start(*deployment.processes, **({"grace_s": 120, "job_logs": "never"} if is_upgraded else {}))
        deployment.wait("the monthly schedule is stored", lambda: _has_schedule(deployment))
        limit_idle_queue(deployment)
        lanes = {lane: own for lane, actions in LANES.items() if (own := [each for each in actions if each.__name__ in names])}

        def play(action: Action, rng: random.Random) -> None:
            deployment.record.add("action", name=name_of(action))
            if action(Scene(deployment, operator, rng)) is False:
                deployment.record.add("missed", name=name_of(action))

        def play_lane(lane: str) -> None:
            for number in itertools.count():
                for action in random.Random(f"{seed} {lane} {number}").sample(lanes[lane], len(lanes[lane])):
                    if number and time.monotonic() > end_s:
                        return
                    play(action, random.Random(f"{seed} {action.__name__} {number}"))
                    deployment.pause(1)

        def keep_going(*plays: tuple) -> None:
            """Run functions in threads. Meanwhile start months, and restart the processes that exit."""
            with ThreadPoolExecutor(len(LANES)) as pool:
                futures = [pool.submit(*each) for each in plays]
                try:
                    while any(not future.done() for future in futures):
                        for tenant in TENANTS:
                            operator.start_month(tenant)
                        deployment.restart_exited()
                        deployment.record_resources()
                        for future in wait(futures, MONTH_INTERVAL_S, FIRST_EXCEPTION).done:
                            future.result()
                    for future in futures:
                        future.result()
                except BaseException:
                    deployment.is_aborted.set()
                    raise

        if is_upgraded:
            keep_going((play, upgrade, random.Random(f"{seed} upgrade")))
        if not retention_s:
            run_healthy_phase(deployment, operator)
        keep_going(*((play_lane, lane) for lane in lanes))
        deployment.customers.stop()
        deployment.record.add("settling")
        operator.settle()
        operator.read_logs()
        for name, disaster in DISASTERS.items():
            if name in names:
                play(disaster, random.Random(f"{seed} {name}"))
                operator.settle()
        run_quiet_phase(deployment)
        return operator.evidence()


def _has_schedule(deployment: Deployment) -> bool:
    deployment.restart_exited()
    try:
        return bool(deployment.insist(lambda: deployment.acme.schedules.get("months.start")))
    except NotFound:
        return False

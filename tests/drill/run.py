"""One run of the drill: start everything, play the actions, let the jobs finish, and audit."""

from __future__ import annotations

import itertools
import random
import time
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from tests.drill.actions import LANES, Action, Scene, name_of, upgrade
from tests.drill.audit import Evidence
from tests.drill.deployment import TENANTS, Deployment
from tests.drill.operators import Operator
from tests.harness.releases import RELEASES, release_tree
from wheelsched.core.errors import NotFound

MONTH_INTERVAL_S: Final = 5


def run_drill(folder: Path, seed: int, minutes: float, release: Path | None = None) -> Evidence:
    """Play every action once, and more until `minutes` have passed. Return the evidence for the audit.

    With `release`, the nodes and the SDKs are those of that source tree throughout. Otherwise they start as the last release, and are upgraded.
    """
    end_s = time.monotonic() + 60 * minutes
    with ExitStack() as stack:
        deployment = Deployment(folder, seed, release or release_tree(RELEASES[-1]), stack)
        operator = Operator(deployment)
        # Until the upgrade, avoid the known faults of the last release: it leaks into job logs, and cancels a fan-out that it interrupts.
        deployment.start(*deployment.processes, **({} if release else {"grace_s": 120, "job_logs": "never"}))
        deployment.wait("the monthly schedule is stored", lambda: _has_schedule(deployment))

        def play(action: Action, rng: random.Random) -> None:
            deployment.record.add("action", name=name_of(action))
            if action(Scene(deployment, operator, rng)) is False:
                deployment.record.add("missed", name=name_of(action))

        def play_lane(lane: str) -> None:
            for number in itertools.count():
                for action in random.Random(f"{seed} {lane} {number}").sample(LANES[lane], len(LANES[lane])):
                    if number and time.monotonic() > end_s:
                        return
                    play(action, random.Random(f"{seed} {action.__name__} {number}"))
                    deployment.pause(1)

        def keep_going(*plays: tuple) -> None:
            """Run functions in threads. Meanwhile start months, and restart the processes that exit."""
            with ThreadPoolExecutor(len(plays)) as pool:
                futures = [pool.submit(*each) for each in plays]
                try:
                    while any(not future.done() for future in futures):
                        for tenant in TENANTS:
                            operator.start_month(tenant)
                        deployment.restart_exited()
                        for future in wait(futures, MONTH_INTERVAL_S, FIRST_EXCEPTION).done:
                            future.result()
                    for future in futures:
                        future.result()
                except BaseException:
                    deployment.is_aborted.set()
                    raise

        if release is None:
            keep_going((play, upgrade, random.Random(f"{seed} upgrade")))
        keep_going(*((play_lane, lane) for lane in LANES))
        deployment.customers.stop()
        deployment.record.add("settling")
        operator.settle()
        operator.read_logs()
        return operator.evidence()


def _has_schedule(deployment: Deployment) -> bool:
    deployment.restart_exited()
    try:
        return bool(deployment.insist(lambda: deployment.acme.schedules.get("months.start")))
    except NotFound:
        return False

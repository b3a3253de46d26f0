"""Turns seeds into clusters, features and faults, and runs each in a process of its own.

Founding a cluster costs more than a scenario. So consecutive seeds share one, and each runs on a copy of it that `fork` makes. A seed has
the same result whether it runs alone or among others.
"""

from __future__ import annotations

import asyncio
import gc
import os
import pickle
import random
import resource
import traceback
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import groupby
from typing import Final, NamedTuple, TypeVar

import pytest

from tests.harness.virtual_loop import VirtualLoop
from tests.harness.virtual_zones import VirtualZones
from tests.sim.quiet.faults import FAULTS
from tests.sim.quiet.features import FEATURES
from tests.sim.quiet.scenario import Scenario

T = TypeVar("T")

# Small clusters come up more often, because they are cheaper.
_NODE_COUNTS: Final = (3, 5, 4, 7, 3, 3, 6, 3, 4, 3, 3, 3)
# This ends a seed in which a node spins without letting virtual time pass.
_CPU_S_MAX: Final = 60


class Plan(NamedTuple):
    seed: int
    cluster_seed: int
    node_count: int
    feature: str
    fault: str

    def __str__(self) -> str:
        return f"seed {self.seed} ({self.feature}, {self.fault}, {self.node_count} nodes)"


class Result(NamedTuple):
    plan: Plan
    problem: str
    waited_s: float = 0
    trace: Sequence[str] = ()


def plan_of(seed: int) -> Plan:
    cluster_seed, feature_index = divmod(seed, len(FEATURES))
    (fault,) = random.Random(f"fault {seed}").choices(list(FAULTS), [weight for _, weight in FAULTS.values()])
    return Plan(seed, cluster_seed, _NODE_COUNTS[cluster_seed % len(_NODE_COUNTS)], list(FEATURES)[feature_index], fault)


def run_plans(plans: Iterable[Plan]) -> Iterator[Result]:
    for _, of_cluster in groupby(plans, key=lambda plan: plan.cluster_seed):
        yield from _in_child_process(partial(_run_on_one_cluster, list(of_cluster)))


def _run_on_one_cluster(plans: Sequence[Plan]) -> list[Result]:
    cluster = VirtualLoop().run_until_complete(_found_cluster(plans[0]))
    results = []
    for plan in plans:
        try:
            results.append(_in_child_process(partial(_run_plan, cluster, plan)))
        except ChildProcessError as error:
            results.append(Result(plan, str(error)))
    return results


async def _found_cluster(plan: Plan) -> VirtualZones:
    """Start a cluster that has one spare node to add."""
    rng = random.Random(f"cluster {plan.cluster_seed}")
    cluster = VirtualZones(pytest.MonkeyPatch(), plan.node_count + 1, rng.choice((2, 2, 4)), plan.cluster_seed)
    cluster.founders = cluster.names[:-1]
    await cluster.start(*cluster.founders)
    await cluster.wait_settled()
    await asyncio.sleep(rng.random())  # so that the scenarios begin at any phase of the periodic tasks
    return cluster


def _run_plan(cluster: VirtualZones, plan: Plan) -> Result:
    scenario = Scenario(cluster, FEATURES[plan.feature], random.Random(plan.seed))
    for name, node in sorted(cluster.nodes.items()):
        node.rng.seed(f"{plan.seed} {name}")
        scenario.note(f"{name} leads {list(filter(node.replicas.leads, cluster.groups))}")
    fault, _ = FAULTS[plan.fault]
    try:
        waited_s = cluster.loop.run_until_complete(scenario.run(fault))
    except Exception:
        return Result(plan, traceback.format_exc(), trace=scenario.trace)
    if waited_s is None:
        return Result(plan, "a due job did not start", trace=scenario.trace)
    return Result(plan, "", waited_s, scenario.trace)


def _in_child_process(work: Callable[[], T]) -> T:
    """Return the result of `work`, whose other effects end with the forked process."""
    reader, writer = os.pipe()
    if not (pid := os.fork()):
        try:
            gc.disable()  # a collection would copy every page
            resource.setrlimit(resource.RLIMIT_CPU, (_CPU_S_MAX, _CPU_S_MAX))
            with os.fdopen(writer, "wb") as pipe:
                pickle.dump(work(), pipe)
        except Exception:
            traceback.print_exc()
        finally:
            os._exit(0)
    os.close(writer)
    with os.fdopen(reader, "rb") as pipe:
        data = pipe.read()
    os.waitpid(pid, 0)
    if not data:
        raise ChildProcessError(f"the process failed, or needed more than {_CPU_S_MAX} s of CPU time")
    return pickle.loads(data)

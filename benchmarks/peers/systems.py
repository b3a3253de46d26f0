"""The systems that `scenarios/peers.py` compares: how to start each one's server, and which driver calls it."""

from __future__ import annotations

import secrets
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from benchmarks.baselines.postgres import postgres
from benchmarks.baselines.redis_server import running_redis
from benchmarks.harness.common import ROOT, running_node
from benchmarks.harness.served import served_cluster
from tests.harness.certificates import Authority

OURS, BASELINE, TYPESCRIPT = "wheelsched", "baseline", "TypeScript SDK"
BULLMQ, GRAPHILE, REDIS = "BullMQ", "Graphile Worker", "Redis"

_DRIVERS: Final = Path(__file__).parent


class System(NamedTuple):
    """`server` runs a new server and yields its address. `concurrency` is how many jobs the worker runs at once."""

    name: str
    server: Callable[[], AbstractContextManager[str]]
    driver: Sequence[str]
    concurrency: int = 0
    environment: Mapping[str, str] = {}


class Untuned:
    """The token and certificates of an untuned run, which are kept in `folder`. `environment` tells the drivers of them."""

    def __init__(self, folder: Path) -> None:
        self.authority, self.token = Authority(folder), secrets.token_hex(32)
        self.certificate = self.authority.issue("redis", "IP:127.0.0.1")
        self.token_file = folder / "token"
        self.token_file.touch(0o600)
        self.token_file.write_text(self.token)
        self.environment = {"BENCH_UNTUNED": "1", "WHEELSCHED_TOKEN": self.token, "WHEELSCHED_CA_FILE": self.authority.ca_file}


def python_of(checkout: Path) -> str:
    """Return the interpreter that has the packages of a checkout."""
    return sys.executable if checkout == ROOT else str(checkout / ".venv/bin/python")


@contextmanager
def _node_url(checkout: Path, untuned: Untuned | None) -> Iterator[str]:
    if untuned is None:
        with running_node(checkout=checkout, python=python_of(checkout)) as node:
            yield node.url
        return
    settings = {"auth.mode": "token", "auth.admin_token_file": untuned.token_file}
    with served_cluster(1, checkout, settings=settings, authority=untuned.authority, python=python_of(checkout)) as cluster:
        (port,) = cluster.http_ports.values()
        yield f"https://127.0.0.1:{port}"


@contextmanager
def _redis_port(untuned: Untuned | None) -> Iterator[str]:
    with running_redis() if untuned is None else running_redis(certificate=untuned.certificate, password=untuned.token) as (port, _):
        yield port


@contextmanager
def _postgres_url() -> Iterator[str]:
    with postgres() as server:
        assert server is not None
        yield server.url


def all_systems(baseline: Path | None = None, untuned: Untuned | None = None) -> dict[str, System]:
    """Return the systems by name, in the order of their turns. `baseline` is another checkout of wheelsched, with its own `.venv`."""

    def python_driver(checkout: Path) -> tuple[str, ...]:
        return python_of(checkout), "-P", str(_DRIVERS / "sdk_driver.py")

    node_driver = ("node", str(_DRIVERS / "node_driver.cjs"))
    our_node, redis = partial(_node_url, ROOT, untuned), partial(_redis_port, untuned)
    systems = [
        System(OURS, our_node, python_driver(ROOT), 400),
        *([] if baseline is None else [System(BASELINE, partial(_node_url, baseline, untuned), python_driver(baseline), 400)]),
        System(TYPESCRIPT, our_node, (*node_driver, "typescript")),
        System(BULLMQ, redis, (*node_driver, "bullmq"), 50),
        System(GRAPHILE, _postgres_url, (*node_driver, "graphile"), 24),
        System(REDIS, redis, python_driver(ROOT)),
    ]
    return {system.name: system._replace(environment={} if untuned is None else untuned.environment) for system in systems}

"""Everything that runs during a drill: three nodes, both shipped proxies, two tenants, and the application's processes.

As the manual recommends, the nodes have tokens and backups, and every connection to or from them uses TLS and a host name.
"""

from __future__ import annotations

import json
import os
import shutil
import sys
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Final, TypeVar

from examples.billing import sample, settings
from examples.billing.payments import limit_callbacks
from examples.billing.stand_in import StandIn
from tests.drill import resources
from tests.drill.load_balancer import running_load_balancer
from tests.drill.name_servers import ADDRESSES, DOMAIN, running_name_server
from tests.drill.processes import EXIT_S_MAX, Process, install_sdks
from tests.drill.receivers import RECEIVER_HOST, Receiver
from tests.drill.record import FOLDER_VARIABLE, Record
from tests.harness.certificates import Authority
from tests.harness.cluster_process import ClusterProcesses
from tests.harness.proxies import PROXIES, Proxy
from tests.harness.releases import ROOT
from wheelsched.client import BatchFailed, Client, RetryPolicy
from wheelsched.core.errors import OutcomeUnknown, QuotaExceeded, Unavailable, WheelschedError

T = TypeVar("T")

# The first tenant runs the example, and the second the TypeScript worker and Celery.
TENANTS: Final = ("acme", "globex")
PRICES: Final = (900, 1900, 2900, 4900, 9900)
LEASE_S: Final = 6
TIMEOUT_S: Final = 10
BACKOFF_S: Final = 0.25
RETRY: Final = RetryPolicy(max_attempts=settings.RETRY.max_attempts, initial_backoff_s=BACKOFF_S, max_backoff_s=10 * BACKOFF_S)
# How long the drill waits for something that it cannot go on without. This only keeps a broken run from hanging.
STUCK_S: Final = 600


class Stuck(RuntimeError):
    """The drill cannot go on."""


class Deployment:
    """Starts the nodes and the application from the source tree `tree`. Closing `stack` stops everything.

    If it `measures_resources`, the nodes have small buffers, which fill up soon, and no action restarts the first node.
    """

    def __init__(self, folder: Path, seed: int, tree: Path, stack: ExitStack, *, measures_resources: bool = False) -> None:
        self.folder, self._seed, self._measures_resources = folder, seed, measures_resources
        (folder / "faults").mkdir()
        self.record = Record(folder)
        self.is_aborted = threading.Event()
        self._sdks: dict[Path, dict[str, str]] = {}
        self.name_servers = [stack.enter_context(running_name_server(address)) for address in ADDRESSES]  # in the resolver's order
        (folder / "tls").mkdir()
        self.authority = Authority(folder / "tls")
        self._start_nodes(tree, stack)
        self.token_ids = {tenant: self._create_tenant(tenant) for tenant in TENANTS}
        self.stand_in = StandIn(folder / "provider.sqlite3", self.insist(lambda: self.acme.signing_secrets.get(RECEIVER_HOST))[0].secret)
        self._provider_url = stack.enter_context(self.stand_in.serving())
        tls = self.authority.issue("receiver", f"DNS:{RECEIVER_HOST}").server_context()
        # The first is the customers' server. The others get only callbacks that have one attempt, and each has its own circuit breaker.
        receivers = [Receiver(self.stand_in, self.record, max_attempts, tls) for max_attempts in (RETRY.max_attempts, 1, 1)]
        self.receiver, self.strict_receiver, self.slow_receiver = receivers
        for receiver in receivers:
            receiver.start()
            stack.callback(receiver.stop)
        self._start_proxies(stack)
        settings.DATABASE = str(folder / "billing.sqlite3")
        sample.create_customers(*PRICES, webhooks_url=self.receiver.url)
        self.insist(lambda: limit_callbacks(self.acme))
        self._define_processes()
        for process in self.processes:
            stack.callback(process.kill)
            self.use_sdks(process, tree)
        self._generation = 0

    def _start_nodes(self, tree: Path, stack: ExitStack) -> None:
        self.admin_token = "wst_" + os.urandom(32).hex()[:43]
        (self.folder / "admin-token").write_text(self.admin_token)
        (self.folder / "backups").mkdir()
        (trusted := self.folder / "secrets/acme" / RECEIVER_HOST).mkdir(parents=True)
        shutil.copy(self.authority.ca_file, trusted / "ca.pem")
        self.cluster = ClusterProcesses(self.folder / "cluster", group_count=4, authority=self.authority, domain=DOMAIN)
        # The sections to pass to `cluster.write_file` whenever the list of nodes changes.
        self.node_settings = {
            "auth": {"mode": "token", "admin_token_file": str(self.folder / "admin-token")},
            "http": {"behind_proxy": True},
            "backups": {"url": (self.folder / "backups").as_uri(), "lag_max_s": 10},
            "executor": {"allow_networks": ["127.0.0.1/32"], "secrets_dir": str(self.folder / "secrets")},
            "store": {"block_cache_mib": 8, "write_buffer_mib": 4} if self._measures_resources else {},
        }
        self.cluster.write_file(self.node_settings)
        stack.callback(self.cluster.kill)
        for node in self.cluster.nodes.values():
            node.release = None if tree == ROOT else tree
            node.spawn()
        self.wait_for_nodes()
        self._stack = stack
        self._connect()

    def _start_proxies(self, stack: ExitStack) -> None:
        self.proxies = [stack.enter_context(Proxy(name, self.folder, self.authority, host=f"{name}.{DOMAIN}")) for name in PROXIES]
        for proxy in self.proxies:
            proxy.route_to(self.node_urls)
        self._first_node_urls = self.node_urls
        targets = [*(proxy.url for proxy in self.proxies), *self.node_urls]
        self.load_balancer = stack.enter_context(running_load_balancer(targets, self.record, self.authority))

    def move_to(self, names: tuple[str, ...]) -> None:
        """Send the proxies, the application and the operator to these nodes, of which there must be at least three."""
        self.cluster.names = names
        self._connect()
        self.load_balancer.moved = dict(zip(self._first_node_urls, self.node_urls, strict=False))
        for proxy in self.proxies:
            proxy.route_to(self.node_urls)

    def client(self, *urls: str, **options: Any) -> Client:
        """Return a new client with the admin token, for these nodes or else for all."""
        return Client(list(urls) or self.node_urls, token=self.admin_token, ca_file=self.authority.ca_file, **options)

    def _connect(self) -> None:
        # All lanes read this list. They cannot use `cluster.names`, because one of them adds and removes a spare node meanwhile.
        self.node_urls = [self.cluster.nodes[name].url for name in self.cluster.names]
        self.admin = self._stack.enter_context(self.client(timeout_s=10))
        self.clients = {tenant: self._stack.enter_context(self.client(tenant=tenant, timeout_s=10)) for tenant in TENANTS}
        self.acme, self.globex = self.clients.values()

    def _create_tenant(self, tenant: str) -> str:
        self.insist(lambda: self.admin.tenants.put(tenant))
        token = self.insist(lambda: self.admin.tokens.create("application", scopes=["work", "produce", "read", "operate"], tenant=tenant))
        self.token_file(tenant).write_text(token.token)
        return token.token_id

    def token_file(self, tenant: str) -> Path:
        return self.folder / f"{tenant}-token"

    def _define_processes(self) -> None:
        proxy_urls, urls = self.load_balancer.urls[: len(PROXIES)], self.load_balancer.urls[len(PROXIES) :]
        # The seed decides which SDK worker is behind which proxy, and which has the nodes' addresses. Celery always has those.
        routes = [*proxy_urls, ",".join(urls)]
        retry = {"maxAttempts": RETRY.max_attempts, "initialBackoffS": RETRY.initial_backoff_s, "maxBackoffS": RETRY.max_backoff_s}
        shared = {
            FOLDER_VARIABLE: self.folder,
            "BILLING_DATABASE": settings.DATABASE,
            "BILLING_PROVIDER_URL": self._provider_url,
            "BILLING_LEASE_S": LEASE_S,
            "BILLING_TIMEOUT_S": TIMEOUT_S,
            "BILLING_BACKOFF_S": BACKOFF_S,
            "DRILL_VERSION": "current",
            "DRILL_JOB_OPTIONS": json.dumps({"retry": retry, "timeoutS": TIMEOUT_S}),
            "DRILL_BROKER_URL": ";".join(url.replace("http", "wheelsched", 1) for url in urls),
            "DRILL_BROKER_TOKEN_FILE": self.token_file("globex"),
            "WHEELSCHED_CA_FILE": self.authority.ca_file,
            "C_FORCE_ROOT": 1,
        }

        def define(name: str, tenant: str, route: int, *command: str) -> Process:
            own = {"WHEELSCHED_URL": routes[(self._seed + route) % len(routes)], "WHEELSCHED_TOKEN_FILE": self.token_file(tenant)}
            return Process(name, command, {name: str(value) for name, value in (shared | own).items()}, self.folder)

        python, programs = (sys.executable, "-P", "-m"), "tests.drill.programs"
        worker = (*python, "wheelsched.worker", f"{programs}.python_worker:app", "--outbox", f"{programs}.python_worker:outbox")
        self.python_workers = [define(f"python-{number + 1}", "acme", number, *worker) for number in range(2)]
        self.typescript = define("typescript", "globex", 2, "node", str(Path(__file__).with_name("programs") / "typescript_worker.cjs"))
        self.celery = define(
            "celery", "globex", 0, *python, "celery", "-A", f"{programs}.celery_app", "worker", "-c", "2", "--without-mingle"
        )
        self.customers = define("customers", "acme", 2, *python, f"{programs}.customers")
        self.workers = [*self.python_workers, self.typescript, self.celery]
        self.processes = [*self.workers, self.customers]

    def use_sdks(self, process: Process, tree: Path) -> None:
        """Make the next start of a process use the SDKs of a source tree."""
        if tree not in self._sdks:
            self._sdks[tree] = install_sdks(tree, self.folder / f"sdk-{len(self._sdks)}")
        process.environment |= self._sdks[tree]

    def start(self, *processes: Process, grace_s: float = 1, job_logs: str = "failed") -> None:
        """Start processes, and wait until they run."""
        since = self.record.count()
        for process in processes:
            process.environment["DRILL_GRACE_S"] = str(grace_s)
            if process in self.python_workers:
                process.start("--grace", f"{grace_s}s", "--job-logs", job_logs)
            elif process is self.customers:
                self._generation += 1
                process.start(str(self._seed), str(self._generation * 1_000_000), str(len(PRICES)))
            else:
                process.start()
        for process in processes:
            self.wait(
                f"{process.name} starts",
                lambda process=process: process.exit_code is not None or self.record.find(since, kind="ready", pid=process.pid),
            )

    def restart_exited(self, *processes: Process) -> None:
        """Start each of these processes, or of the application's, that has exited by itself, as a service manager would."""
        for process in processes or self.processes:
            if process.lock.acquire(blocking=False):
                try:
                    if (code := process.exit_code) is not None:
                        self.record.add("exited", name=process.name, code=code)
                        process.kill()
                        self.start(process)
                finally:
                    process.lock.release()

    def wait_for_nodes(self) -> None:
        """Wait until all nodes are ready, and restart any that has exited by itself, as one does after a long stall."""

        def are_ready() -> bool:
            for name, node in self.cluster.nodes.items():
                if node.has_ended:
                    self.record.add("exited", name=name, code=node.exit_code())
                    node.spawn()
            return all(self.cluster.ask(name, "/readyz") for name in self.cluster.names)

        self.wait("all nodes are ready", are_ready, pause_s=0.25)

    def data_format(self) -> int:
        """Return the data format that every group has reached."""
        cluster = json.loads(self.insist(lambda: self.admin.request("GET", "/v1/cluster")))
        return min(group["format"] or 0 for group in cluster["groups"])

    @property
    def restartable_nodes(self) -> tuple[str, ...]:
        return self.cluster.names[1:] if self._measures_resources else self.cluster.names

    def record_resources(self) -> None:
        if self._measures_resources and (node := self.cluster.nodes["n1"]).is_alive:
            with suppress(OSError):
                self.record.add("resources", pid=node.pid, used=resources.measure(node.pid, node.data_dir))

    def restart_node(self, name: str, *, is_upgrade: bool = False) -> None:
        node = self.cluster.nodes[name]
        node.terminate(EXIT_S_MAX)
        node.release = None if is_upgrade else node.release
        node.spawn()
        self.wait_for_nodes()

    def pause(self, seconds: float) -> None:
        if self.is_aborted.wait(seconds):
            raise Stuck("the drill was aborted")

    def watch(self, condition: Callable[[], T], patience_s: float, *, pause_s: float = 0.05) -> T | None:
        """Return the first true value of `condition()`, or None if there is none in time."""
        give_up = time.monotonic() + patience_s
        while not (value := condition()):
            if time.monotonic() > give_up:
                return None
            self.pause(pause_s)
        return value

    def wait(self, what: str, condition: Callable[[], T], *, pause_s: float = 0.05) -> T:
        """Return the first true value of `condition()`, which the drill cannot go on without."""
        if (value := self.watch(condition, STUCK_S, pause_s=pause_s)) is None:
            raise Stuck(f"not within {STUCK_S} s: {what}")
        return value

    def insist(self, call: Callable[[], T]) -> T:
        """Repeat an operator's request until the cluster accepts it."""
        give_up = time.monotonic() + STUCK_S
        while True:
            try:
                return call()
            except WheelschedError as error:
                if not _is_temporary(error) or time.monotonic() > give_up:
                    raise
                self.pause(0.5)


def _is_temporary(error: WheelschedError) -> bool:
    if isinstance(error, BatchFailed):
        return all(_is_temporary(result) for result in error.results if isinstance(result, WheelschedError))
    return isinstance(error, Unavailable | OutcomeUnknown | QuotaExceeded)

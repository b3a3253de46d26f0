"""Clients that know only the Service leave an unready pod within their default retries, and no job runs twice."""

import json
import re
from contextlib import contextmanager

from tests.pods.installation import on_machine, wait_until
from tests.pods.ledger import under_load

VICTIM = "wheelsched-1"


@contextmanager
def clients_on_the_victim(pods):
    """Connect every kind of client to one pod. The block makes that pod unready, and it stays so until the ledger has been checked."""

    def route_to(pod, count):
        patch = json.dumps({"spec": {"selector": {"statefulset.kubernetes.io/pod-name": pod}}})
        pods.kubectl(f"patch service wheelsched -p '{patch}'")
        wait_until(lambda: len(re.findall(rf"goto endpoint-\w+-{pods.namespace}/", pods.sh("nft list table ip kube-proxy"))) == count)

    route_to(VICTIM, 1)
    with under_load(pods, sdks=("python", "typescript", "celery"), roles=("create", "batch", "work")):
        route_to(None, 3)
        yield
        wait_until(lambda: not pods.container(VICTIM)["ready"])
    status = pods.container(VICTIM)
    assert (status["ready"], status["restartCount"]) == (False, 0)


def test_a_pod_is_cut_off_from_its_peers(pods):
    pods.install()
    address = pods.get(f"pod {VICTIM}")["status"]["podIP"]
    rules = "; ".join(f"ip {end} {address} tcp dport 7080 drop" for end in ("saddr", "daddr"))
    try:
        with clients_on_the_victim(pods):
            on_machine(f"nft 'table ip cut {{ chain peers {{ type filter hook forward priority 0; {rules}; }}; }}'")
    finally:
        on_machine("nft 'add table ip cut; delete table ip cut'")


def test_a_volume_is_full(pods):
    """With TLS the node knows of no proxy, so a reset after a claim would release its jobs."""
    pods.create_tls_secret("tls")
    pods.install(tlsSecret="tls")
    with clients_on_the_victim(pods):
        size, free = map(int, pods.kubectl(f"exec {VICTIM} -- df -B1 --output=size,avail /var/lib/wheelsched").split()[2:])
        pods.kubectl(f"exec {VICTIM} -- fallocate -l {free - size * 8 // 100} /var/lib/wheelsched/filler")

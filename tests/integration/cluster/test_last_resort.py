"""Which pods the chart's readiness probe keeps in the Service, which is all that the Ingress and KEDA can reach."""

import asyncio
from contextlib import suppress

import pytest
import yaml

from tests.harness.http import call
from tests.harness.releases import ROOT
from tests.harness.socket_cluster import cluster_of, in_memory
from wheelsched.core.errors import WheelschedError

pytestmark = [pytest.mark.virtual_time, pytest.mark.blocking_allowed, pytest.mark.slow]


async def test_unready_nodes_stay_in_the_service_only_if_they_can_serve_and_none_is_ready(monkeypatch):
    (pods,) = (each for each in yaml.safe_load_all((ROOT / "conf/kubernetes.yaml").read_text()) if each["kind"] == "StatefulSet")
    probe = pods["spec"]["template"]["spec"]["containers"][0]["readinessProbe"]["httpGet"]["path"]

    async def passing(path=probe):
        await asyncio.sleep(1.5)
        names = set()
        for name, node in cluster.nodes.items():
            with suppress(WheelschedError):
                await call(node, "GET", path)
                names.add(name)
        return names

    in_memory(monkeypatch)
    async with cluster_of("n1", "n2", "n3") as cluster:
        n1, n2, n3 = (cluster.nodes[name] for name in ("n1", "n2", "n3"))
        n1.store.writable = n2.store.writable = False
        assert await passing() == {"n3"}
        n3.store.writable = False
        assert (await passing(), await passing("/readyz?other=%ff")) == ({"n1", "n2", "n3"}, set())
        assert (await call(n1, "GET", "/v1/demand?queue=mail"))["jobs"] == 0
        for node in (n1, n2, n3):
            node.store.writable = node.dispatcher.on_hold = True
        n3.drain()
        assert (await passing(), await passing("/readyz")) == ({"n1", "n2"}, set())

"""Two clusters share a `blobs.url` on a real S3 server for 30 days of their virtual clocks.

A cluster on 0.10.0 that does not own the location leaves no trace there, so nothing can protect its blobs, and that pairing is left out.
"""

import shutil
from contextlib import ExitStack

import pytest
import yaml
from http_calls import wait_until

from tests.harness.releases import release_tree
from tests.harness.seaweed import run_seaweed
from wheelsched.client import Client
from wheelsched.core.errors import NotFound

pytestmark = [pytest.mark.timeout(600), pytest.mark.xdist_group("shared_blobs")]

DAY_S = 86_400
OLD, NEW = "4f4edf5c", ""
PAIRINGS = [
    ("other", NEW, NEW),
    ("restored", NEW, NEW),
    ("files", NEW, NEW),
    ("restored", OLD, NEW),
    *(
        pytest.param(*pairing, marks=pytest.mark.soak)
        for pairing in (("other", OLD, NEW), ("restored", NEW, OLD), ("files", OLD, NEW), ("files", NEW, OLD))
    ),
]


@pytest.fixture(scope="module")
def seaweed(tmp_path_factory):
    with run_seaweed(tmp_path_factory.mktemp("s3")) as running:
        yield running


def exists(client, ref):
    try:
        return bool(client.get_blob(ref))
    except NotFound:
        return False


def create_with_blob(client):
    ref = client.put_blob(b"live")
    client.jobs.create("q", payload_ref=ref, delay_s=90 * DAY_S)
    return ref


@pytest.mark.parametrize(("kind", "first_release", "second_release"), PAIRINGS)
def test_neither_cluster_loses_a_blob_that_it_uses_and_unused_ones_go(
    make_node, call, seaweed, tmp_path, kind, first_release, second_release
):
    settings = {"blobs.url": f"{seaweed.url}/{tmp_path.name}", "cluster.group_count": 2, "clock.start": "2030-01-01T12:00:00Z"}
    settings |= {"cluster.format_max": 8} if OLD in (first_release, second_release) else {}
    first, second = nodes = [
        make_node(name, settings=settings, environment=seaweed.environment, arguments=("--clock", "virtual")) for name in ("a", "b")
    ]
    for node, release in zip(nodes, (first_release, second_release), strict=True):
        node.release = release_tree(release) if release else None

    with Client(first.start()) as client, Client(first.url, tenant="acme") as acme:
        client.tenants.put("acme")
        inherited = create_with_blob(acme)
        client.advance_clock(by_s=DAY_S)
        client.request("POST", "/v1/backups", {"path": str(tmp_path / "backup")})
    assert first.terminate()[0] == 0
    if kind == "files":
        shutil.copytree(first.data_dir, second.data_dir)
    elif kind == "restored":
        document = {"cluster": {"group_count": 2}, "node": {"data_dir": str(second.data_dir)}, "blobs": {"url": settings["blobs.url"]}}
        (file := tmp_path / "restored.yaml").write_text(yaml.safe_dump(document))
        code, _, error = call("restore", tmp_path / "backup", "-c", file, "--no-hold")
        assert code == 0, error
        second.settings["clock.start"] = "2030-01-02T12:00:00Z"
    else:  # only a node that has data starts on a location that is in use
        second.settings |= {"blobs.url": "", "clock.start": "2030-01-02T12:00:00Z"}
        with Client(second.start()) as client:
            client.tenants.put("acme")
        assert second.terminate()[0] == 0
        second.settings["blobs.url"] = settings["blobs.url"]

    with ExitStack() as stack:
        clients = [stack.enter_context(Client(node.start())) for node in nodes]
        acme = stack.enter_context(Client(first.url, tenant="acme"))

        def advance(day_count):
            for _ in range(day_count):
                for client in clients:
                    client.advance_clock(by_s=DAY_S)

        live = [(acme, inherited), *((client, create_with_blob(client)) for client in clients)]
        unused = [client.put_blob(b"unused") for client in clients]
        advance(14)
        if (kind, second_release) != ("files", OLD):  # that one deletes a tenant's blobs at once, and has its original's mark
            live.append((acme, create_with_blob(acme)))
            clients[1].tenants.delete("acme")
            wait_until(lambda: "acme" not in [tenant.name for tenant in clients[1].tenants.list()], timeout_s=120)
        advance(16)
        assert [exists(client, ref) for client, ref in live] == [True] * len(live)
        if kind == "restored" and OLD in (first_release, second_release):  # nothing is deleted until 0.10.0 has stopped
            clients.pop((first_release, second_release).index(OLD))
            advance(16)
        assert [exists(clients[0], ref) for ref in unused] == [False, False]

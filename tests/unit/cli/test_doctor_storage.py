"""`wheelsched doctor` finds the storage locations on which a node would refuse to begin a new cluster."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from wheelsched.cli.doctor import Finding, examine
from wheelsched.core.settings import Settings
from wheelsched.services.blobs.storage_owner import OWNER_NAME
from wheelsched.store.data_directory import DB_NAME

pytestmark = pytest.mark.slow
MEMBERS = [{"id": f"n{number}", "http": f"127.0.0.1:808{number}", "peer": f"127.0.0.1:708{number}"} for number in (1, 2, 3)]


@pytest.mark.parametrize("setting", ["backups", "blobs"])
@pytest.mark.parametrize(("nodes", "verdict"), [([], "bad"), (MEMBERS, "warning")], ids=["single", "member"])
def test_a_used_location_is_reported_only_for_a_node_without_data(tmp_path: Path, setting: str, nodes: list, verdict: str) -> None:
    def check() -> Finding:
        node = {"id": "n1", "data_dir": str(tmp_path / "data")}
        settings = msgspec.convert({setting: {"url": location.as_uri()}, "node": node, "cluster": {"nodes": nodes}}, Settings)
        (finding,) = [finding for finding in examine(settings) if finding.check == "storage"]
        return finding

    location = tmp_path / "location"
    assert check().verdict == "good" and not location.exists()
    location.mkdir()
    (location / OWNER_NAME).touch()
    assert check().verdict == verdict and f"{setting}.url {location.as_uri()} is already in use" in check().found
    (tmp_path / "data" / DB_NAME).mkdir(parents=True)
    assert check().verdict == "good"

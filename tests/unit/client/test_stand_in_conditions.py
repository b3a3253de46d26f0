"""A stand-in starts only in the very directory in which this user's worker has recorded its settings."""

import os
import shutil
import sys

import msgspec
import pytest
from msgspec.structs import replace

from wheelsched.cli.processes.own_node import load_own_settings
from wheelsched.client import Client, Unreachable, stand_in
from wheelsched.core.recorded_settings import DirectoryFingerprint, RecordedSettings
from wheelsched.core.settings import Settings

pytestmark = [pytest.mark.blocking_allowed, pytest.mark.linux]


@pytest.fixture
def started(monkeypatch):
    """The directories in which a stand-in would have started."""
    started = []
    monkeypatch.setattr(stand_in, "has_rocksdict", lambda: True)  # The newest Python may lack it.
    monkeypatch.setattr(stand_in, "_start", started.append)
    return started


@pytest.fixture
def data_dir(tmp_path):
    for name in (".worker", "db"):
        (tmp_path / "jobs" / name).mkdir(parents=True)
    (tmp_path / "jobs/.worker/lock").touch()
    record(tmp_path / "jobs")
    return tmp_path / "jobs"


def record(data_dir, **differences):
    identity = replace(DirectoryFingerprint.read(str(data_dir)), **differences)
    (data_dir / ".worker/settings").write_bytes(msgspec.json.encode(RecordedSettings(identity, {}, b"/", 9)))


def test_it_starts_in_the_recorded_directory_also_through_a_link(data_dir, started):
    (link := data_dir.with_name("link")).symlink_to(data_dir)
    assert stand_in.expect_node(str(data_dir)) and stand_in.expect_node(str(link))
    assert started == [str(data_dir), str(link)]


def test_it_does_not_start_in_a_copy_that_has_taken_the_originals_place(data_dir, started):
    shutil.copytree(data_dir.rename(data_dir.with_name("original")), data_dir)
    assert not stand_in.expect_node(str(data_dir)) and not started


def test_it_does_not_start_in_a_directory_that_was_moved(data_dir, started):
    assert not stand_in.expect_node(str(data_dir.rename(data_dir.with_name("old")))) and not started


def test_it_does_not_start_in_a_directory_that_was_emptied(data_dir, started):
    (data_dir / "db").rmdir()
    assert not stand_in.expect_node(str(data_dir)) and not started


@pytest.mark.parametrize(
    ("differences", "starts"),
    [
        pytest.param({"boot_id": b"earlier"}, True, id="a reboot"),
        pytest.param({"machine_id": b"of another image"}, True, id="another container"),
        pytest.param({"boot_id": b"other", "machine_id": b"other"}, False, id="a cloned disk"),
        pytest.param({"file_system_id": 1}, False, id="a snapshot"),
    ],
)
def test_it_needs_the_same_machine_and_file_system(data_dir, started, differences, starts):
    record(data_dir, **differences)
    assert (stand_in.expect_node(str(data_dir)), bool(started)) == (starts, starts)


def test_a_frozen_application_does_not_start_itself_again(data_dir, started, monkeypatch):
    monkeypatch.setattr(sys, "frozen", True, raising=False)
    assert not stand_in.expect_node(str(data_dir)) and not started


def test_another_user_and_a_mistyped_path_get_an_error_and_create_nothing(data_dir, monkeypatch):
    before = sorted(data_dir.parent.rglob("*"))
    with Client(data_dir=data_dir.with_name("jbos"), retries=0) as client, pytest.raises(Unreachable, match="does not exist"):
        client.jobs.create("mail")
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    with Client(data_dir=data_dir, retries=0) as client, pytest.raises(Unreachable, match="start a worker"):
        client.jobs.create("mail")
    assert sorted(data_dir.parent.rglob("*")) == before


def test_a_request_waits_for_a_node_only_within_its_timeout(data_dir, started):
    with Client(data_dir=data_dir, retries=0, timeout_s=0.1) as client, pytest.raises(Unreachable, match="start a worker"):
        client.queues.list()
    assert 1 <= len(started) <= 1 + 0.1 / stand_in.POLL_S


def test_an_own_node_has_as_many_connections_as_any_other_so_that_waits_cannot_take_them_all(data_dir):
    assert load_own_settings(str(data_dir), more_defaults={}, more_fixed={}).http.connections_max == Settings().http.connections_max

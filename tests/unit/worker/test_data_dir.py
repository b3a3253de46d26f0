"""A wrong data directory is rejected before anything is stored in it."""

import os

import pytest

from wheelsched.client import Client, Unreachable
from wheelsched.client.transport import urls_of
from wheelsched.worker import App
from wheelsched.worker.options import UsageError, WorkerOptions
from wheelsched.worker.own_node import running_own_node

pytestmark = pytest.mark.blocking_allowed


@pytest.fixture(autouse=True)
def has_rocksdict(monkeypatch):
    """The newest Python may lack it, and that error comes first. These tests open no database."""
    monkeypatch.setattr("wheelsched.worker.own_node.has_rocksdict", lambda: True)


@pytest.mark.parametrize("make", [Client, App, lambda **options: WorkerOptions.of(options)])
@pytest.mark.parametrize(
    ("path", "error"),
    [("", "is empty"), (".", "contains notes but no wheelsched database"), ("notes", "Not a directory"), ("http://a", "not a URL")],
)
def test_a_path_that_cannot_be_a_data_directory_is_rejected(tmp_path, monkeypatch, make, path, error):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "notes").touch()
    with pytest.raises(ValueError, match=error):
        make(data_dir=path)
    assert os.listdir() == ["notes"]


def test_a_worker_creates_no_missing_parent(tmp_path):
    with pytest.raises(UsageError, match="volume does not exist"), running_own_node(urls_of(None, tmp_path / "volume/jobs")):
        pass
    assert os.listdir(tmp_path) == []


def test_a_worker_rejects_another_users_directory(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    with pytest.raises(UsageError, match="run the worker as that user"), running_own_node(urls_of(None, tmp_path)):
        pass


def test_a_request_says_why_there_is_no_node(tmp_path):
    with Client(data_dir=tmp_path / "jobs", retries=0) as client:
        with pytest.raises(Unreachable, match="jobs does not exist"):
            client.jobs.create("mail")
        (tmp_path / "jobs").mkdir()
        with pytest.raises(Unreachable, match="start a worker"):
            client.jobs.create("mail")


def test_an_argument_overrides_the_environment_but_two_addresses_are_rejected(tmp_path, monkeypatch):
    monkeypatch.setenv("WHEELSCHED_URL", "http://127.0.0.1:1")
    monkeypatch.setenv("WHEELSCHED_DATA_DIR", "other")
    assert urls_of("http://127.0.0.1:2") == ["http://127.0.0.1:2"]
    assert urls_of(None, tmp_path)[0].endswith(tmp_path.name)
    with pytest.raises(ValueError, match="both set"):
        Client()
    with pytest.raises(ValueError, match="cannot be combined"):
        Client("http://127.0.0.1:2", data_dir=tmp_path)

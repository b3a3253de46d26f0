"""The command that is suggested on a Python without rocksdict. `.ci/newest-python` runs the package on such a Python."""

import json
from types import SimpleNamespace

import pytest

from wheelsched.core.disk_support import describe_missing_rocksdict


@pytest.mark.parametrize(
    ("origin", "source"),
    [
        ({"url": "file:///src/my%20clone", "dir_info": {}}, "'/src/my clone'"),
        ({"url": "https://example.org/w.git", "vcs_info": {"vcs": "git", "commit_id": "abc"}}, "git+https://example.org/w.git@abc"),
        ({"url": "file:///wheelsched-1-cp315-cp315-linux_x86_64.whl", "archive_info": {}}, "/path/to/wheelsched"),
        (None, "/path/to/wheelsched"),
    ],
)
def test_the_command_installs_from_the_same_source_and_never_by_name(origin, source, monkeypatch):
    monkeypatch.setattr("importlib.metadata.distribution", lambda _: SimpleNamespace(read_text=lambda _: origin and json.dumps(origin)))
    assert describe_missing_rocksdict(["dev"]).endswith(f"`uvx --python 3.14 --from {source} wheelsched dev`")


def test_the_command_has_no_password():
    assert describe_missing_rocksdict(["restore", "s3://key:hunter2@bucket/a"]).endswith("restore 's3://***@bucket/a'`")

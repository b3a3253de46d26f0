"""Node settings that have no effect are rejected."""

from pathlib import Path

import msgspec
import pytest
import yaml

from wheelsched.core.settings import Settings
from wheelsched.runtime.config_effects import ineffective_settings

CONF = Path(__file__).resolve().parents[3] / "conf"
CLUSTER = {"nodes": [{"id": "n1", "http": "127.0.0.1:1", "peer": "127.0.0.1:2"}]}


def reported(document):
    return [name for name, _ in ineffective_settings(msgspec.convert(document, Settings))]


@pytest.mark.parametrize(
    ("document", "names"),
    [
        ({}, []),
        ({"cluster": {"secret_file": "s", "tls": {"ca_file": "c"}}}, ["cluster.secret_file", "cluster.tls.ca_file"]),
        ({"cluster": {"standby_lag_max_s": 5}, "node": {"zone": "a"}}, ["cluster.standby_lag_max_s", "node.zone"]),
        ({"cluster": CLUSTER | {"secret_file": "s"}, "node": {"zone": "a"}}, []),
        ({"cluster": {"processes": 2, "secret_file": "s"}}, []),
        ({"cluster": CLUSTER, "clock": {"kind": "virtual", "offset_file": "o"}}, ["clock.kind"]),
        ({"clock": {"kind": "virtual", "offset_file": "o"}}, ["clock.offset_file"]),
        ({"store": {"kind": "memory", "block_cache_mib": 64}}, ["store.block_cache_mib"]),
        ({"auth": {"strict_queues": True}}, []),
        ({"auth": {"admin_token_file": "t"}, "http": {"host_names": ["a.example"]}}, ["auth.admin_token_file"]),
        ({"auth": {"mode": "token", "admin_token_file": "t"}, "http": {"host_names": ["a.example"]}}, ["http.host_names"]),
    ],
)
def test_a_setting_is_reported_only_if_it_has_no_effect(document, names):
    assert reported(document) == names


@pytest.mark.parametrize("name", ["production", "cluster", "reference"])
def test_the_shipped_files_have_no_such_setting(name):
    assert reported(yaml.safe_load((CONF / f"{name}.yaml").read_text(encoding="utf-8"))) == []


@pytest.mark.parametrize("command", [("config", "check"), ("serve", "-c")])
def test_a_token_file_without_the_mode_is_an_error(call, tmp_path, command):
    file = tmp_path / "node.yaml"
    file.write_text("auth: {admin_token_file: tokens}\n")
    code, _, error = call(*command, str(file))
    assert code == 2 and "node.yaml:1: auth.admin_token_file has no effect while auth.mode is none" in error

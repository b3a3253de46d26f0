"""Node settings that have no effect are reported."""

from pathlib import Path

import msgspec
import pytest
import yaml

from wheelsched.core.settings import Settings
from wheelsched.runtime.config_warnings import ineffective_settings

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
        ({"auth": {"admin_token_file": "t"}, "http": {"host_names": ["a.example"]}}, ["auth.admin_token_file"]),
        ({"auth": {"mode": "token", "admin_token_file": "t"}, "http": {"host_names": ["a.example"]}}, ["http.host_names"]),
    ],
)
def test_a_setting_is_reported_only_if_it_has_no_effect(document, names):
    assert reported(document) == names


@pytest.mark.parametrize("name", ["production", "cluster", "reference"])
def test_the_shipped_files_have_no_such_setting(name):
    assert reported(yaml.safe_load((CONF / f"{name}.yaml").read_text(encoding="utf-8"))) == []


def test_config_check_warns_and_still_succeeds(call, tmp_path):
    file = tmp_path / "node.yaml"
    file.write_text("auth: {admin_token_file: tokens}\n")
    code, _, error = call("config", "check", str(file))
    assert code == 0 and error.startswith("warning: auth.admin_token_file has no effect while auth.mode is none")

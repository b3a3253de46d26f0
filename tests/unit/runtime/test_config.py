"""Settings from file, environment and command line: what wins, and how faults are told."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from tests.harness.certificates import Authority
from wheelsched.core.settings import (
    NodeAddress,
    PeerTlsSettings,
    Settings,
    SettingsError,
    raft_id_of,
    raft_ids,
    shared_settings,
    split_address,
)
from wheelsched.core.tokens import new_token
from wheelsched.runtime.config import KEYS, check_settings, data_dir, is_loopback, load_settings, reference_yaml

ROOT = Path(__file__).resolve().parents[3]


@pytest.fixture
def write(tmp_path: Path):
    def write(text: str) -> Path:
        path = tmp_path / "x.yaml"
        path.write_text(text, encoding="utf-8")
        return path

    return write


def faults_of(path: Path | None, **sources: object) -> list[str]:
    with pytest.raises(SettingsError) as caught:
        load_settings(path, **{"environment": {}, **sources})  # type: ignore[arg-type]
    return [str(fault).rpartition("x.yaml:")[2] for fault in caught.value.faults]


def test_nothing_given_is_the_defaults() -> None:
    assert load_settings(None, environment={}) == Settings()


@pytest.mark.parametrize(
    ("line", "fault"),
    [
        ("allow_networks: [10.0.0.0/8, 10.1.0.0]", "2: executor.allow_networks[1] '10.1.0.0' is not an address with its prefix length"),
        ("allow_networks: [10.0.0.1/8]", "2: executor.allow_networks '10.0.0.1/8' is not a valid network: 10.0.0.1/8 has host bits set"),
        ("proxy: https://proxy.example.org", "2: executor.proxy 'https://proxy.example.org' is not an http:// address"),
        ("proxy: http://ada:p@ss/word@proxy:3128", "2: executor.proxy 'http://hidden@proxy:3128' is not an http:// address without a user"),
        ("max_concurrency: 5", "2: executor.max_concurrency 5 is below 10"),
    ],
)
def test_what_the_executor_cannot_use_is_refused(tmp_path: Path, line: str, fault: str) -> None:
    file = tmp_path / "settings.yaml"
    file.write_text(f"executor:\n  {line}\n", encoding="utf-8")
    with pytest.raises(SettingsError) as refused:
        load_settings(file, environment={})
    assert fault in str(refused.value)


def test_reference_file_is_what_the_tree_generates() -> None:
    text = (ROOT / "conf/reference.yaml").read_text(encoding="utf-8")
    assert text == reference_yaml(), "run: wheelsched config reference > conf/reference.yaml"


def test_reference_read_back_is_the_defaults_and_names_every_key() -> None:
    assert load_settings(ROOT / "conf/reference.yaml", environment={}) == Settings()
    text = reference_yaml()
    assert all(f"{'  ' * name.count('.')}{name.rpartition('.')[2]}: " in text for name in KEYS)
    assert all(key.description for key in KEYS.values())


@pytest.mark.slow
def test_every_example_in_conf_is_good(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Where the files that they name are there."""
    made = Authority(tmp_path).issue("made", "DNS:n1")
    shutil.copy(made.cert_file, tmp_path / "tls.pem")
    shutil.copy(made.key_file, tmp_path / "tls.key")
    (tmp_path / "admin-token").write_text(new_token())
    monkeypatch.chdir(tmp_path)
    for path in (ROOT / "conf").glob("*.yaml"):
        if path.name != "kubernetes.yaml":  # a manifest: tests/e2e/test_chart.py checks the settings in it
            check_settings(path, environment={})


def test_later_sources_win(write) -> None:
    path = write("http: {port: 1001, drain_s: 7}\nnode: {id: a}\n")
    environment = {"WHEELSCHED_HTTP__PORT": "1002", "WHEELSCHED_NODE_ID": "b", "WHEELSCHED_URL": "http://x", "HTTP_PORT": "5"}
    settings = load_settings(path, environment=environment, overrides={"http.port": 1003})
    assert (settings.http.port, settings.http.drain_s, settings.node.id) == (1003, 7.0, "b")


def test_unknown_key_names_line_and_nearest(write) -> None:
    assert faults_of(write("http:\n  host: 127.0.0.1\n\n  prot: 8080\n")) == ["4: http.prot is not a setting; did you mean http.port?"]


def test_unknown_section_is_named(write) -> None:
    assert faults_of(write("htp:\n  port: 1\n")) == ["1: htp is not a setting; did you mean http?"]


def test_all_faults_come_together_in_order_of_lines(write) -> None:
    text = "http:\n  port: 70000\n  host: 0.0.0.0\nscheduler:\n  horizon_s: -1\n  horizon: 2\nstore: {kind: disk}\n"
    found = faults_of(write(text), environment={"WHEELSCHED_CLUSTER__GROUP_COUNT": "33"})
    assert [line.split(":")[0] for line in found] == ["2", "3", "5", "6", "7", "environment WHEELSCHED_CLUSTER__GROUP_COUNT"]
    assert "http.port 70000 is above 65,535" in found[0]
    assert "auth.mode is none" in found[1]
    assert "scheduler.horizon_s -1 must be above 0" in found[2]
    assert "store.kind 'disk' must be rocksdb or memory" in found[4]
    assert "not a power of two; use 32 or 64" in found[5]


def test_duplicate_keys_are_refused(write) -> None:
    assert faults_of(write("http:\n  port: 1\n  port: 2\n")) == ["3: http.port is set twice, first on line 2; remove one"]
    assert faults_of(write("node: {id: a}\nnode: {id: b}\n")) == ["2: node is set twice, first on line 1; remove one"]


@pytest.mark.parametrize(
    ("text", "told"),
    [
        ("node: {id: !!python/name:os.system x}", "1: the tag"),
        ("http: &a {port: 1}\nlimits: *a", "1: anchors and aliases"),
        ("http: [1, 2]", "1: http must contain keys and values"),
        ("- http", "1: the file must contain keys and values"),
        ("http:\n  port: {a: 1}", "2: http.port takes one value, not a mapping"),
        ("http:\n  port: eighty", "2: http.port 'eighty' is not a whole number"),
        ("http:\n  port: 80.5", "2: http.port '80.5' is not a whole number"),
        ("http:\n  port:", "2: http.port '' is not a whole number"),
        ("scheduler:\n  horizon_s: .nan", "2: scheduler.horizon_s '.nan' is not a number"),
        ("scheduler:\n  horizon_s: nan", "2: scheduler.horizon_s nan is not a number"),
        ("node:\n  id: a b", "2: node.id 'a b' is not 1 to 128 characters from"),
        ("node:\n  data_dir: ''", "2: node.data_dir is empty"),
        ("http: {port: 1", "1: is not valid YAML"),
        ("http:\n\tport: 1", "2: is not valid YAML"),
    ],
)
def test_what_a_file_must_not_hold(write, text: str, told: str) -> None:
    assert faults_of(write(text))[0].startswith(told)


def test_texts_are_read_by_the_type_of_the_key(write) -> None:
    """YAML 1.1 would make a boolean of `no` and a date of the instant."""
    text = "node: {id: no}\nclock: {kind: virtual, start: 2026-11-01T00:00:00Z}\nscheduler: {ready_queue_max: 10_000}\nlogging:\n"
    settings = load_settings(write(text), environment={})
    assert settings.node.id == "no"
    assert settings.clock.start == "2026-11-01T00:00:00Z"
    assert settings.scheduler.ready_queue_max == 10_000


def test_missing_file_is_a_fault(tmp_path: Path) -> None:
    with pytest.raises(SettingsError, match=r"gone\.yaml: cannot be read: No such file"):
        load_settings(tmp_path / "gone.yaml", environment={})


def test_addresses_that_kubernetes_puts_into_the_environment_are_no_settings() -> None:
    """A service `wheelsched-http` in a node's namespace, as every pod sees it."""
    links = {
        "WHEELSCHED_HTTP_SERVICE_HOST": "10.96.0.12",
        "WHEELSCHED_HTTP_SERVICE_PORT": "80",
        "WHEELSCHED_HTTP_SERVICE_PORT_WEB": "80",
        "WHEELSCHED_HTTP_PORT": "tcp://10.96.0.12:80",
        "WHEELSCHED_HTTP_PORT_80_TCP": "tcp://10.96.0.12:80",
        "WHEELSCHED_HTTP_PORT_80_TCP_PROTO": "tcp",
        "WHEELSCHED_HTTP_PORT_80_TCP_PORT": "80",
        "WHEELSCHED_HTTP_PORT_80_TCP_ADDR": "10.96.0.12",
    }
    assert load_settings(None, environment=links) == Settings()
    assert load_settings(None, environment={**links, "WHEELSCHED_HTTP__PORT": "81"}).http.port == 81
    assert len(faults_of(None, environment={"WHEELSCHED_HTTP__PORT": "tcp://10.96.0.12:80"})) == 1


def test_a_variable_may_name_a_file_that_holds_its_value(write) -> None:
    assert load_settings(environment={"WHEELSCHED_HTTP_HOST_NAMES_FILE": str(write("- a.example\n"))}).http.host_names == ("a.example",)
    file = str(write("n7\n"))
    settings = load_settings(
        environment={"WHEELSCHED_NODE__ID_FILE": file, "WHEELSCHED_CLUSTER__SECRET_FILE": file}, overrides={"cluster.processes": 2}
    )
    assert (settings.node.id, settings.cluster.secret_file) == ("n7", file)
    wrong = {"WHEELSCHED_HTTP__PORT_FILE": "nowhere", "WHEELSCHED_NODE__ID": "n1", "WHEELSCHED_NODE__ID_FILE": file}
    assert faults_of(None, environment=wrong) == [
        "environment WHEELSCHED_HTTP__PORT_FILE: nowhere cannot be read: No such file or directory",
        "environment WHEELSCHED_NODE__ID: WHEELSCHED_NODE__ID_FILE is set as well; remove one",
    ]


def test_mistyped_environment_variable_of_a_section_is_refused() -> None:
    assert faults_of(None, environment={"WHEELSCHED_HTTP__PROT": "1"}) == [
        "environment: WHEELSCHED_HTTP__PROT is not a setting; did you mean WHEELSCHED_HTTP__PORT?"
    ]


@pytest.mark.parametrize(
    ("overrides", "told"),
    [
        ({"clock.start": "2026-11-01T00:00:00Z"}, "set clock.kind to virtual"),
        ({"clock.kind": "virtual", "clock.start": "2026-11-01T00:00:00"}, "has no UTC offset; add Z"),
        ({"store.free_bytes_min": 1, "store.free_bytes_stop": 2}, "before it starts rejecting"),
        ({"http.host": "example.org"}, "reachable from other machines"),
        ({"cluster.tls.mode": "accept"}, "cluster.tls.mode accept has no effect without a certificate"),
        ({"cluster.extra_secret_file": "extra"}, "cluster.extra_secret_file has no effect without cluster.secret_file"),
        ({"node.join_only": True}, "node.join_only needs another node to join"),
        ({"store.rebuild_damaged": True}, "store.rebuild_damaged needs other replicas"),
    ],
)
def test_values_that_contradict_each_other(overrides: dict[str, str], told: str) -> None:
    assert told in faults_of(None, overrides=overrides)[0]


@pytest.mark.parametrize(
    ("host", "loopback"),
    [
        ("127.0.0.1", True),
        ("127.9.9.9", True),
        ("::1", True),
        ("[::1]", True),
        ("localhost", True),
        ("0.0.0.0", False),
        ("::", False),
        ("10.0.0.1", False),
        ("localhost.example.org", False),
    ],
)
def test_loopback(host: str, loopback: bool) -> None:
    assert is_loopback(host) is loopback


def test_data_dir_stands_in_the_node_name() -> None:
    settings = load_settings(None, environment={}, overrides={"node.data_dir": "/var/lib/ws/{id}", "node.id": "n7"})
    assert data_dir(settings) == Path("/var/lib/ws/n7")


THREE = """
cluster:
  replication_factor: 3
  nodes:
    - {id: n1, http: "127.0.0.1:8081", peer: "127.0.0.1:7081"}
    - {id: n2, http: "127.0.0.1:8082", peer: "127.0.0.1:7082"}
    - id: n3
      http: "localhost:8083"
      peer: "[::1]:7083"
"""


def test_nodes_are_read_and_each_listens_where_the_others_are_told_it_is(write) -> None:
    settings = load_settings(write(THREE), environment={}, overrides={"node.id": "n3"})
    assert [node.id for node in settings.cluster.nodes] == ["n1", "n2", "n3"]
    assert settings.cluster.nodes[2] == NodeAddress(id="n3", http="localhost:8083", peer="[::1]:7083")
    assert (settings.http.host, settings.http.port) == ("localhost", 8083)


def test_a_http_address_that_is_given_wins_over_that_of_the_list(write) -> None:
    settings = load_settings(write(THREE), environment={}, overrides={"node.id": "n2", "http.port": 9})
    assert (settings.http.host, settings.http.port) == ("127.0.0.1", 9)


def test_nodes_can_come_from_one_environment_variable() -> None:
    text = "[{id: n1, http: '127.0.0.1:8081', peer: '127.0.0.1:7081'}]"
    environment = {
        "WHEELSCHED_CLUSTER__NODES": text,
        "WHEELSCHED_CLUSTER_REPLICATION_FACTOR": "1",
        "WHEELSCHED_CLUSTER__TLS__CERT_FILE": "",
    }
    settings = load_settings(None, environment=environment)
    assert settings.cluster.nodes == (NodeAddress(id="n1", http="127.0.0.1:8081", peer="127.0.0.1:7081"),)
    assert load_settings(None, environment={"WHEELSCHED_CLUSTER__NODES": ""}) == Settings()
    told = faults_of(None, environment={"WHEELSCHED_CLUSTER__NODES": "[{id: n1"})
    assert told == ["environment WHEELSCHED_CLUSTER__NODES: cluster.nodes is not valid YAML; write it on one line, like [{id: n1, …}, …]"]
    told = faults_of(None, environment={"WHEELSCHED_CLUSTER__NODES": "[{id: n1}]"})
    assert told == ["environment WHEELSCHED_CLUSTER__NODES: cluster.nodes[0] is missing http and peer; it needs id, http, peer"]


def test_lists_of_texts_are_read_from_file_and_environment(write) -> None:
    text = "http:\n  host_names: [jobs.example.org, no]\n  allowed_origins:\n    - https://tools.example.org\n    - http://[::1]:5173\n"
    http = load_settings(write(text), environment={"WHEELSCHED_HTTP__HOST_NAMES": "[a.example]"}).http
    assert http.host_names == ("a.example",)
    assert http.allowed_origins == ("https://tools.example.org", "http://[::1]:5173")
    assert load_settings(write(text), environment={}).http.host_names == ("jobs.example.org", "no")


@pytest.mark.parametrize(
    ("text", "told"),
    [
        (
            "host_names: jobs.example.org",
            "2: http.host_names takes a list in which each item is a host name without a port, like jobs.example.org, not a scalar",
        ),
        ("host_names: [a.example, 'a.example:80']", "2: http.host_names[1] 'a.example:80' is not a host name without a port"),
        ("host_names: [{a: b}]", "2: http.host_names[0] takes one value, not a mapping"),
        ("allowed_origins: ['*']", "2: http.allowed_origins[0] '*' is not an origin, like https://tools.example.org"),
        ("allowed_origins: ['null', 'https://a.example/']", "2: http.allowed_origins[0] 'null' is not an origin"),
    ],
)
def test_faults_in_lists_of_texts_are_told(write, text: str, told: str) -> None:
    assert faults_of(write(f"http:\n  {text}\n"))[0].startswith(told)


def test_nested_section_is_read(write) -> None:
    text = "cluster:\n  tls:\n    cert_file: a.pem\n    key_file: b.pem\n    ca_file: c.pem\n  processes: 2\n"
    assert load_settings(write(text), environment={}).cluster.tls == PeerTlsSettings(cert_file="a.pem", key_file="b.pem", ca_file="c.pem")
    assert faults_of(write("cluster:\n  tls:\n    cert: a.pem\n"))[0].startswith(
        "3: cluster.tls.cert is not a setting; did you mean cluster.tls.cert_file?"
    )
    assert faults_of(write("cluster:\n  tls: on\n"))[0].startswith("2: cluster.tls must contain keys and values")


N1 = '{id: n1, http: "127.0.0.1:8081", peer: "127.0.0.1:7081"}'


@pytest.mark.parametrize(
    ("nodes", "told"),
    [
        ("n1", "4: cluster.nodes takes a list of {id: …, http: …, peer: …}, not a scalar"),
        ("[n1]", "4: cluster.nodes[0] must contain keys and values"),
        ('[{id: n1, http: "127.0.0.1:8081"}]', "4: cluster.nodes[0] is missing peer; it needs id, http, peer"),
        ('[{id: n1, htp: "127.0.0.1:8081"}]', "4: cluster.nodes[0].htp is not a setting; did you mean http?"),
        ('[{id: n1, http: "127.0.0.1", peer: "127.0.0.1:7081"}]', "4: cluster.nodes[0].http '127.0.0.1' is not host:port"),
        ('[{id: n 1, http: "127.0.0.1:1", peer: "127.0.0.1:7081"}]', "4: cluster.nodes[0].id 'n 1' is not 1 to 128 characters from"),
        ('[{id: n1, http: "127.0.0.1:0", peer: "127.0.0.1:7081"}]', "4: cluster.nodes[0].http 127.0.0.1:0 has an invalid port"),
        ('[{id: n1, http: "127.0.0.1:7", peer: "127.0.0.1:70000"}]', "4: cluster.nodes[0].peer 127.0.0.1:70000 has an invalid port"),
        (
            '[{id: n1, http: "127.0.0.1:7", peer: "127.0.0.1:7"}]',
            "4: cluster.nodes[0].peer 127.0.0.1:7 is already used by cluster.nodes[0].http",
        ),
        (
            f'[{N1},\n   {{id: n1, http: "127.0.0.1:1", peer: "127.0.0.1:2"}}]',
            "5: cluster.nodes[1].id n1 is already used by cluster.nodes[0]",
        ),
        ('[{id: n2, http: "127.0.0.1:1", peer: "127.0.0.1:2"}]', "node.id n1 is not in cluster.nodes (n2); select one of them"),
    ],
)
def test_faults_in_nodes_are_told_with_line_and_way_out(write, nodes: str, told: str) -> None:
    found = faults_of(write(f"cluster:\n  name: x\n  replication_factor: 1\n  nodes: {nodes}\n"))
    assert len(found) == 1 and told in found[0], found


@pytest.mark.parametrize(
    ("factor", "told"),
    [
        ("4", "is more than the number of cluster.nodes (3); set it to 3"),
        ("2", "survives no more failures than 1; use 1 or 3"),
        ("8", "is above 7"),
    ],
)
def test_replication_factor_fits_the_nodes(write, factor: str, told: str) -> None:
    assert told in faults_of(write(THREE), overrides={"cluster.replication_factor": factor})[0]


@pytest.mark.parametrize(("seconds", "told"), [("4", "use 5 to 3,600, or 0 for no limit"), ("3601", "is above 3")])
def test_the_standby_lag_limit_has_bounds(write, seconds: str, told: str) -> None:
    assert told in faults_of(write(THREE), overrides={"cluster.standby_lag_max_s": seconds})[0]


def test_tls_needs_all_three_files() -> None:
    told = "cluster.tls.key_file and cluster.tls.ca_file are empty; mutual TLS needs all three files"
    assert told in faults_of(None, overrides={"cluster.tls.cert_file": "a.pem"})[0]


def test_a_cluster_reachable_without_authentication_is_refused(write) -> None:
    """Clients at one port, nodes at the other: who talks as a node may do all that a client may."""
    text = 'cluster:\n  replication_factor: 1\n  nodes: [{id: n1, http: "10.0.0.1:8080", peer: "10.0.0.1:7080"}]\n'
    peers, clients = faults_of(write(text))
    assert "cluster.nodes[0].peer 10.0.0.1:7080 is reachable from other machines" in peers
    assert "http.host 10.0.0.1 is reachable from other machines" in clients
    behind_proxy = {"http.host": "127.0.0.1"}
    load_settings(write(text), environment={}, overrides=behind_proxy | {"cluster.secret_file": "secret"})
    load_settings(write(text), environment={}, overrides=behind_proxy | {"node.peer_listen": "127.0.0.1:7080"})
    (told,) = faults_of(write(text), overrides=behind_proxy | {"node.peer_listen": "0.0.0.0:7080"})
    assert "node.peer_listen 0.0.0.0:7080 is reachable from other machines" in told


@pytest.fixture
def token_file(tmp_path: Path) -> Path:
    path = tmp_path / "admin-token"
    path.write_text("wst_" + "x" * 43 + "\r\n\n")
    return path


def token_mode(file: Path | str, **more: str) -> dict[str, str]:
    return {"auth.mode": "token", "auth.admin_token_file": str(file), **{name.replace("__", "."): value for name, value in more.items()}}


def test_what_would_be_open_by_mistake_is_refused_with_its_remedy(token_file: Path) -> None:
    """The rows of "first start" in the order of a reader who mends one after the other."""
    (told,) = faults_of(None, overrides={"http.host": "10.0.0.1"})
    assert "http.host 10.0.0.1 is reachable from other machines and auth.mode is none; set auth.mode to token" in told
    found = faults_of(None, overrides=token_mode(token_file, http__host="10.0.0.1"))
    assert any("tokens would be sent unencrypted; set http.tls, or set http.behind_proxy" in told for told in found)


@pytest.mark.parametrize(
    ("content", "told"),
    [
        (None, "cannot be read: No such file or directory"),
        ("", "it contains no token; generate a token with `wheelsched tokens new`"),
        ("wst_short", "line 1 is not a token; each line must be 32 to 256 visible ASCII characters"),
    ],
)
def test_an_admin_token_file_that_lets_nobody_or_anybody_in_is_refused(tmp_path: Path, content: str | None, told: str) -> None:
    path = tmp_path / "admin"
    if content is not None:
        path.write_text(content)
    faults = faults_of(None, overrides=token_mode(path))
    assert any(f"auth.admin_token_file {path}" in fault and told in fault for fault in faults), faults
    assert "short" not in "".join(faults)


def test_token_mode_needs_a_file() -> None:
    assert any("auth.mode token requires auth.admin_token_file" in fault for fault in faults_of(None, overrides={"auth.mode": "token"}))


def test_a_certificate_that_cannot_be_used_is_refused() -> None:
    assert "http.tls.cert_file requires http.tls.key_file" in faults_of(None, overrides={"http.tls.cert_file": "a.pem"})[0]
    assert "http.tls.key_file requires http.tls.cert_file" in faults_of(None, overrides={"http.tls.key_file": "a.pem"})[0]
    told = faults_of(None, overrides={"http.tls.cert_file": "a.pem", "http.tls.key_file": "a.key"})
    assert told == ["command line: http.tls.cert_file a.pem with http.tls.key_file a.key cannot be used: No such file or directory"]
    assert "requires TLS; set http.tls.cert_file" in faults_of(None, overrides={"http.tls.client_ca_file": "a.pem"})[0]


def test_a_check_looks_at_every_node_that_the_file_names(write) -> None:
    text = "cluster:\n  replication_factor: 3\n  nodes:\n"
    for number, host in enumerate(("127.0.0.1", "127.0.0.1", "10.0.0.3"), 1):
        text += f'    - {{id: m{number}, http: "{host}:808{number}", peer: "{host}:708{number}"}}\n'
    with pytest.raises(SettingsError) as caught:
        check_settings(write(text), environment={})
    peer, client = map(str, caught.value.faults)
    assert "x.yaml:6: cluster.nodes[2].peer 10.0.0.3:7083 is reachable" in peer and "http.host 10.0.0.3 is reachable" in client
    assert check_settings(write(text.replace("10.0.0.3", "127.0.0.1")), environment={}).node.id == "m1"
    with pytest.raises(SettingsError, match=r"node\.id n1 is not in cluster\.nodes"):
        check_settings(write("node: {id: n1}\n" + text.replace("10.0.0.3", "127.0.0.1")), environment={})


@pytest.mark.parametrize(("text", "value"), [("true", True), ("Yes", True), ("false", False), ("off", False)])
def test_what_is_true_or_false(write, text: str, value: bool) -> None:
    assert load_settings(write(f"http: {{console: {text}}}\n"), environment={}).http.console is value
    assert "http.open_metrics '1' must be true or false" in faults_of(None, overrides={"http.open_metrics": "1"})[0]


def test_raft_ids_are_stable_and_collisions_are_refused() -> None:
    """Pinned: the number stands in votes on disk."""
    assert raft_ids(["n1", "n2"]) == {"n1": 5_274_454_431_591_333_430, "n2": 14_103_913_120_232_401_630}
    assert raft_id_of("n1") > 0
    with pytest.raises(ValueError, match="n2 and n1 have the same raft id 7; give n2 another id"):
        raft_ids(["n1", "n2"], id_of=lambda _: 7)


def test_shared_settings_leave_out_what_is_each_nodes_own(write) -> None:
    one = load_settings(write(THREE), environment={}, overrides={"node.id": "n1", "cluster.secret_file": "a"})
    two = load_settings(write(THREE), environment={}, overrides={"node.id": "n2", "cluster.secret_file": "b", "http.port": 1})
    assert shared_settings(one) == shared_settings(two)
    three = load_settings(write(THREE), environment={}, overrides={"limits.payload_bytes": 7})
    assert shared_settings(one).items() ^ shared_settings(three).items() == {
        ("limits.payload_bytes", "7"),
        ("limits.payload_bytes", "65536"),
    }


def test_addresses() -> None:
    assert split_address("n1.example.org:7080") == ("n1.example.org", 7080)
    assert split_address("[fd00::1]:7080") == ("fd00::1", 7080)

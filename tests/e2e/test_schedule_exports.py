"""Exports schedules with `schedules list`, and stores them again with `schedules put --from`."""

import json
from datetime import UTC, datetime, timedelta

import pytest

from wheelsched.cli.shared import node_client
from wheelsched.client import Client
from wheelsched.core import exact_json
from wheelsched.core.tokens import new_token

CHANGING = ("schedule_id", "version", "created_at", "updated_at", "skipped", "time_zone_data")


@pytest.fixture
def client(node):
    with Client(node.url) as client:
        yield client


@pytest.fixture
def run(call):
    """Run a `schedules` command against a node, and return its stdout and stderr."""

    def run(node, *arguments, code=0):
        status, out, err = call("schedules", *arguments, "--url", node.url)
        assert status == code, (out, err)
        return out, err

    return run


def add_schedules(client):
    """Store one schedule of each kind, and return their names."""
    target = {"type": "http", "url": "https://127.0.0.1:9/a?b=c", "headers": {"X-Plain": "a", "X-Key": {"secret": "key"}}, "body": "a b"}
    tasks = {
        "a": {"payload": None, "priority": "bulk", "retry": {"for_s": 60}, "start_deadline_s": 9},
        "b": {"after": ["a"], "when": "failed", "queue": "hooks", "target": target},
        "c": {"after": ["a", "b"], "when": "ended", "payload_ref": client.put_blob(b"\xff task"), "labels": {"k": "v"}},
        "d": {},
    }
    policies = {"jitter_s": 30, "overlap": "forbid", "max_concurrency": 2, "missed_runs": {"policy": "skip", "starting_deadline_s": 60}}
    bounds = {"start_at": "2026-01-01T00:00:00Z", "end_at": "2090-01-01T00:00:00Z", "skip_dates": ["2040-02-29"]}
    owner = {"wheelsched.app": "shop", "wheelsched.definition": "5f1c"}
    schedules = {
        "declared": ({"cron": "H 9 29 2 *", "time_zone": "Europe/Berlin", **policies, **bounds}, {"labels": owner, "retry": {"for_s": 9}}),
        "interval": ({"every_s": 86_400 * 300, "shadow": True}, {"timing": {"class": "flexible", "window_s": 60}, "priority": "bulk"}),
        "manual": ({"paused": True}, {"payload": exact_json.read('[1.10, 9007199254740993, "a \\" b \\ud83d"]')}),
        "flow": ({"cron": "0 0 29 2 *"}, {"tasks": tasks, "payload": {"a": 1}}),
        "callback": ({"cron": "0 0 29 2 *"}, {"target": target, "timeout_s": 5}),
        "blob": ({"cron": "0 0 29 2 *"}, {"payload_ref": client.put_blob(b"\xff template")}),
    }
    for name, (fields, template) in schedules.items():
        client.request("PUT", f"/v1/schedules/{name}", exact_json.encode(fields | {"job_template": {"queue": "q", **template}}))
    client.schedules.create("full", queue="q", payload=[0] * 32_000)  # spaces would take this payload over the limit
    for name in ("blob", "interval"):
        client.schedules.pause(name, note=f"a note for {name}")
    return [*schedules, "full"]


def state_of(client):
    """Return all that the API shows of each schedule, with a blob's content in place of its reference."""
    schedules = exact_json.read(client.request("GET", "/v1/schedules"))["schedules"]
    for schedule in schedules:
        template = schedule["job_template"]
        for part in (template, *template.get("tasks", {}).values()):
            if "payload_ref" in part:
                part["payload_ref"] = client.get_blob(part["payload_ref"])
        schedule.update(dict.fromkeys(CHANGING), pause=schedule["pause"] and schedule["pause"]["note"])
    return schedules


@pytest.mark.parametrize("listing", [("--export",), ("--all", "--json", "--recent", "3")])
def test_deleted_schedules_come_back_with_every_field(run, node, client, tmp_path, listing):
    names = add_schedules(client)
    before = state_of(client)
    (file := tmp_path / "export").write_text(run(node, "list", *listing)[0])
    assert run(node, "put", "--from", file)[0] == "0 schedules stored, 0 rejected, 7 left unchanged\n"
    run(node, "delete", *names)
    out, err = run(node, "put", "--from", file, "--dry-run")
    assert out == "would create 7 schedules and replace 0, 0 rejected\n" and "to create: blob, callback" in err and state_of(client) == []
    assert json.loads(run(node, "put", "--from", file, "--json")[0]) == {"stored": 7, "refused": []}
    assert state_of(client) == before


def test_an_export_moves_to_another_node_with_its_blobs_and_a_plain_listing_names_what_it_lacks(run, node, client, make_node, tmp_path):
    add_schedules(client)
    fresh = make_node("fresh")
    with Client(fresh.start()) as other:
        (file := tmp_path / "export").write_text(run(node, "list", "--json")[0])
        out = run(fresh, "put", "--from", file, code=1)[0]
        assert "5 schedules stored, 2 rejected" in out and "blob: the file lacks its blob" in out and "flow: " in out
        file.write_text(run(node, "list", "--export")[0])
        assert run(fresh, "put", "--from", file)[0] == "2 schedules stored, 0 rejected, 5 left unchanged\n"
        assert run(fresh, "put", "--from", file)[0] == "0 schedules stored, 0 rejected, 7 left unchanged\n"
        assert state_of(other) == state_of(client)


def test_a_changed_schedule_is_replaced_unless_only_missing_ones_are_wanted(run, node, client, tmp_path):
    client.schedules.create("report", queue="q", cron="0 0 29 2 *")
    client.schedules.pause("report", note="moving")
    before = state_of(client)
    (file := tmp_path / "export").write_text(run(node, "get", "report")[0])
    client.schedules.put("report", queue="q", cron="0 1 29 2 *", paused=False)
    assert run(node, "put", "--from", file, "--only-missing")[0] == "0 schedules stored, 0 rejected, 1 left unchanged\n"
    assert json.loads(run(node, "put", "--from", file, "--json")[0]) == {"stored": 1, "existed": 1, "refused": []}
    assert state_of(client) == before


@pytest.mark.parametrize("last_request", ["/v1/schedules", ":pause", ":batch"])
def test_an_interrupted_command_never_lets_a_paused_schedule_run_and_is_completed_by_repeating_it(
    run, node, client, tmp_path, monkeypatch, last_request
):
    client.schedules.create("often", queue="q", every_s=1, start_at=datetime.now(UTC) + timedelta(days=1))
    client.schedules.pause("often", note="moving")
    before = state_of(client)
    (file := tmp_path / "export").write_text(run(node, "list", "--export")[0])
    client.schedules.delete("often")
    exchange = node_client._Transport.exchange

    async def interrupted(self, address, request):
        response = await exchange(self, address, request)
        if request.method == "POST" and request.target.endswith(last_request):
            raise KeyboardInterrupt
        return response

    with monkeypatch.context() as patch:
        patch.setattr(node_client._Transport, "exchange", interrupted)
        assert "repeat the command" in run(node, "put", "--from", file, code=130)[1]
    assert not client.schedules.get("often").next_runs
    run(node, "put", "--from", file, "--only-missing")
    assert state_of(client) == before


def test_a_rejected_schedule_is_named_and_leaves_no_placeholder(run, node, client, tmp_path):
    client.schedules.create("report", queue="q", cron="0 0 29 2 *")
    client.schedules.pause("report", note="moving")
    (file := tmp_path / "export").write_text(run(node, "list", "--export")[0].replace('"UTC"', '"Mars/Base"'))
    client.schedules.delete("report")
    assert "0 schedules stored, 1 rejected\n  report: " in run(node, "put", "--from", file, code=1)[0]
    assert state_of(client) == []


@pytest.mark.parametrize(("private", "hidden"), [(True, "its payload"), (False, "its callback's path, query or headers")])
def test_hidden_content_is_never_exported_or_stored(run, make_node, tmp_path, private, hidden):
    (admin := tmp_path / "admin").write_text(new_token())
    node = make_node(settings={"auth.mode": "token", "auth.admin_token_file": admin})
    with Client(node.start(), token_file=admin) as client:
        client.queues.put("q", private=private)
        client.schedules.create("hook", queue="q", target={"type": "http", "url": "https://127.0.0.1:9/?key=1", "headers": {"X-Key": "1"}})
        (reader := tmp_path / "reader").write_text(client.tokens.create("reader", scopes=["read"]).token)
        before = state_of(client)
        out, err = run(node, "list", "--export", "--token-file", reader, code=1)
        assert out == "" and f"hook: {hidden}" in err
        (file := tmp_path / "export").write_text(run(node, "list", "--json", "--token-file", reader)[0])
        assert f"hook: {hidden}" in run(node, "put", "--from", file, "--token-file", admin, code=1)[0]
        assert state_of(client) == before


@pytest.mark.parametrize("count", [1_050, pytest.param(10_000, marks=[pytest.mark.soak, pytest.mark.timeout(1_200)])])
def test_an_export_and_a_json_listing_have_every_page(run, node, tmp_path, count):
    def exported():
        return [(each["name"], each["paused"], each["next_runs"]) for each in json.loads(run(node, "list", "--export")[0])["schedules"]]

    names = [f"s{number:05}" for number in range(count)]
    lines = [{"name": name, "cron": "H H 29 2 *", "paused": name.endswith("7"), "job_template": {"queue": "q"}} for name in names]
    (file := tmp_path / "schedules").write_text("\n".join(map(json.dumps, lines)))
    assert run(node, "put", "--from", file) == (f"{count} schedules stored, 0 rejected\n", "")
    assert len(json.loads(run(node, "list", "--json")[0])["schedules"]) == count
    file.write_text(run(node, "list", "--export")[0])
    before = exported()
    assert [name for name, _, _ in before] == names
    run(node, "delete", *names)
    assert run(node, "put", "--from", file)[0] == f"{count} schedules stored, 0 rejected\n"
    assert exported() == before

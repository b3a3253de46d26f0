"""Today's code offers every name that the last release's manual documents, unless the changelog gives an upgrade step for it."""

import copy

import click
import pytest

import wheelsched.client
from tests.harness.typescript import need_node
from tests.public import documented as manual
from tests.public.compare import breaks, signature
from tests.public.documented import documented, documented_python, documented_typescript
from tests.public.record import describe, describe_commands, describe_python, find_command, hidden_commands_and_flags, recording
from tests.public.typescript import describe_declarations, describe_typescript
from tests.public.upgrade_steps import REMEDY, UNRELEASED, has_upgrade_step, without_upgrade_step
from wheelsched.client.jobs import Jobs
from wheelsched.core import errors

RELEASE = recording()
LEFT_THE_MANUAL = f"These names still work, but neither the manual nor --help shows them as code. {REMEDY}"


def changelog_with(text, status=UNRELEASED):
    return f"# Changelog\n\n## 2.0.0\n\n{status}\n\n{text}\n\n## 1.0.0, 2027-01-01\n\n### Upgrade steps\n\n- Stop using `payload`.\n"


@pytest.fixture(scope="module")
def surface():
    return describe()


@pytest.fixture(scope="module")
def typescript():
    need_node()
    return describe_typescript()


def undocumented(offered, shown):
    """Return the breaks of the last release's names that are still `offered`, but are missing from the part that is `shown`."""
    removed = breaks(RELEASE, offered)
    return [found for found in breaks(RELEASE, shown) if found not in removed]


@pytest.mark.slow
def test_every_documented_name_is_still_offered_or_has_an_upgrade_step(surface):
    found = without_upgrade_step(breaks(RELEASE, surface))
    assert not found, "\n".join([REMEDY, *found])


@pytest.mark.slow
def test_every_documented_typescript_name_is_still_offered_or_has_an_upgrade_step(typescript):
    found = without_upgrade_step(breaks(RELEASE, {"typescript": typescript}))
    assert not found, "\n".join([REMEDY, *found])


@pytest.mark.slow
def test_every_documented_name_is_still_documented_or_has_an_upgrade_step(surface):
    """The next recording has only what today's manual shows, so a name that left the manual would leave the promise unnoticed."""
    found = without_upgrade_step(undocumented(surface, documented(surface, set(hidden_commands_and_flags()))))
    assert not found, "\n".join([LEFT_THE_MANUAL, *found])


@pytest.mark.slow
def test_every_documented_typescript_name_is_still_documented_or_has_an_upgrade_step(typescript):
    found = without_upgrade_step(undocumented({"typescript": typescript}, {"typescript": documented_typescript(typescript)}))
    assert not found, "\n".join([LEFT_THE_MANUAL, *found])


@pytest.mark.slow
def test_a_name_that_leaves_the_manual_or_the_help_is_found(surface, monkeypatch):
    code_in = manual.code_in
    monkeypatch.setattr(manual, "code_in", lambda text: code_in(text).replace("RetryPolicy", "").replace("error_contains", ""))
    found = undocumented(surface, documented(surface, {("wheelsched queues pause", "--note")}))
    assert "names: client.`RetryPolicy` is gone" in found
    assert "routes: POST /v1/queues/{queue}/dead-letters:redrive > request > `error_contains` is gone" in found
    assert "commands: wheelsched queues pause no longer takes `--note`" in found


@pytest.fixture
def new_breaks():
    """Return a function that lists the breaks of the Python SDK that the test itself has caused."""
    before = breaks(RELEASE, describe_python())
    return lambda: [found for found in breaks(RELEASE, describe_python()) if found not in before]


def test_removing_a_documented_name_fails_until_the_changelog_has_its_step(monkeypatch, new_breaks):
    monkeypatch.delattr(Jobs, "waiting")
    found = new_breaks()
    assert "names: client.AsyncClient.jobs.`waiting` is gone" in found
    assert without_upgrade_step(found, changelog_with("### Changed\n\n- `client.jobs.waiting` is gone.")) == found
    assert without_upgrade_step(found, changelog_with("### Upgrade steps\n\n- Replace `client.jobs.waiting`.")) == []


def test_removing_an_undocumented_name_fails_nothing(monkeypatch):
    monkeypatch.setattr(Jobs, "peek", lambda self: None, raising=False)
    released = describe_python()
    assert "peek" in released["types"]["client.jobs.Jobs"]
    recorded = RELEASE | documented_python(released, "AsyncClient")
    monkeypatch.delattr(Jobs, "peek")
    assert breaks(recorded, describe_python()) == []
    monkeypatch.delattr(Jobs, "waiting")
    assert breaks(recorded, describe_python()) == ["names: client.AsyncClient.jobs.`waiting` is gone"]


@pytest.mark.parametrize(
    ("text", "is_allowed"),
    [
        ("### Upgrade steps\n\n- Remove `payload`.", True),
        ("### Upgrade steps\n\n- Remove `jobs.payload`.", True),
        ("### Upgrade steps\n\n- Remove `jobs payload`.", True),
        ("### Upgrade steps\n\n- Remove the payload from `a` or `b`.", False),
        ("### Upgrade steps\n\n- Remove `raw_payload` and `payload.size`.", False),
        ("### Upgrade steps\n\n- None.\n\n### Fixed\n\n- `payload` works.", False),
        ("", False),
    ],
)
def test_a_step_must_give_the_name_in_backticks(text, is_allowed):
    assert has_upgrade_step("payload", changelog_with(text)) == is_allowed


def test_the_steps_of_a_released_version_allow_nothing():
    changelog = changelog_with("### Upgrade steps\n\n- Remove `payload`.", status="")
    assert not has_upgrade_step("payload", changelog)
    assert has_upgrade_step("payload", changelog, even_if_released=True)


@pytest.mark.parametrize(
    ("was", "now", "expected"),
    [
        ("Jobs, type", "type", "typescript: `Jobs` is gone"),
        ("    cancel(job: string): Promise<void>;\n", "", "typescript: Jobs.`cancel` is gone"),
        ("options?: {", "options: {", "typescript: Jobs.`get` lacks takes:1"),
        ("fetchBlob", "withBlob", "typescript: Jobs.get lacks .`fetchBlob`"),
        ("order?:", "order:", "typescript: Filter.`order` lacks optional"),
        (' | "desc"', "", 'typescript: Filter.order lacks "`desc`"'),
        ("    queue?: string;\n", "", "typescript: Filter.`queue` is gone"),
    ],
)
def test_a_break_in_the_typescript_sdk_is_found(was, now, expected):
    files = {
        "index": 'export { Jobs, type Filter } from "./jobs.js";',
        "jobs": "export interface Base {\n    queue?: string;\n}\n"
        'export interface Filter extends Omit<Base, "status"> {\n    order?: "asc" | "desc";\n}\n'
        "export declare class Jobs {\n    get(job: string, options?: {\n        fetchBlob?: boolean;\n    }): Promise<void>;\n"
        "    cancel(job: string): Promise<void>;\n}\n",
    }
    changed = {name: text.replace(was, now) for name, text in files.items()}
    old, new = ({"types": {}, "models": {}, "typescript": dict(describe_declarations(each))} for each in (files, changed))
    assert expected in breaks(old, new)


@pytest.mark.parametrize(
    ("section", "name", "value", "expected"),
    [
        ("outbox", "ordering_key", "varchar(32)", "outbox: `ordering_key` lacks null"),
        ("outbox", "owner", "text", "outbox: the new column `owner` must allow null, because producers of the release do not fill it"),
        ("django", "column wheelsched_outbox.body", None, "django: column wheelsched_outbox.`body` is gone"),
        ("django", "setting OUTBOX_DATABASES", None, "django: setting `OUTBOX_DATABASES` is gone"),
        ("chart", "storage.size", None, "chart: `storage.size` is gone"),
        ("chart", "workers.*.queues", "str", "chart: `workers.*.queues` lacks list"),
    ],
)
def test_a_changed_outbox_column_django_setting_or_chart_value_is_found(section, name, value, expected):
    changed = copy.deepcopy(RELEASE)
    changed[section] = {key: entry for key, entry in (changed[section] | {name: value}).items() if entry is not None}
    assert breaks(RELEASE, changed) == [expected]


def test_a_removed_name_is_found(monkeypatch):
    monkeypatch.delattr(wheelsched.client, "RetryPolicy")
    monkeypatch.delattr(wheelsched.client.Attempt, "error")
    found = breaks(RELEASE, describe_python())
    assert "names: client.`RetryPolicy` is gone" in found
    assert "names: client.Client.jobs.attempts().`error` is gone" in found


def test_a_removed_parameter_is_found(monkeypatch):
    async def payload(self): ...

    monkeypatch.setattr(Jobs, "payload", payload)
    assert "names: client.AsyncClient.jobs.payload no longer takes `job_id` as argument 1" in breaks(RELEASE, describe_python())


def test_a_changed_error_code_is_found(monkeypatch, new_breaks):
    monkeypatch.setattr(errors.NotFound, "code", "missing")
    assert new_breaks() == ["names: core.errors.NotFound.`code` is no longer 'not-found'"]


def test_a_removed_flag_and_a_new_required_one_are_found(monkeypatch):
    command = find_command(("queues", "pause"))
    kept = [parameter for parameter in command.params if parameter.name != "note"]
    monkeypatch.setattr(command, "params", [*kept, click.Option(["--why"], required=True)])
    assert [found for found in breaks(RELEASE, {"commands": describe_commands()}) if "queues pause" in found] == [
        "commands: wheelsched queues pause no longer takes `--note`",
        "commands: wheelsched queues pause now requires `--why`",
    ]


@pytest.mark.parametrize(
    ("place", "value", "expected"),
    [
        (("routes", "GET /v1/forecast"), None, "routes: `GET /v1/forecast` is gone"),
        (("routes", "GET /v1/jobs", "query queue"), None, "routes: GET /v1/jobs > query `queue` is gone"),
        (("routes", "GET /v1/jobs", "query shard"), "! string", "routes: GET /v1/jobs now requires query `shard`"),
        (("models", "Job", "fire_at"), None, "routes: POST /v1/jobs > 201 > `fire_at` is gone"),
        (("settings", "http.port"), None, "settings: `http.port` is gone"),
        (("metrics", "wheelsched_in_flight"), None, "metrics: `wheelsched_in_flight` is gone"),
        (("metrics", "wheelsched_dead_letters"), "gauge tenant", "metrics: wheelsched_dead_letters lacks `queue`"),
        (("json", "version"), "native version", "json: version lacks `python`"),
    ],
)
def test_a_removed_route_field_setting_metric_or_key_is_found(place, value, expected):
    changed = entry = copy.deepcopy(RELEASE)
    for key in place[:-1]:
        entry = entry[key]
    if value is None:
        del entry[place[-1]]
    else:
        entry[place[-1]] = value
    assert expected in breaks(RELEASE, changed)


@pytest.mark.parametrize(
    ("old", "new", "is_compatible"),
    [
        ("a b=", "a b= c= * d=", True),
        ("a * b", "a= b=", True),
        ("_ * b= c=", "a * c= b=", True),
        ("a b=", "a * b=", False),
        ("a b", "b a", False),
        ("a", "renamed", False),
        ("a=", "a", False),
        ("a", "a * b", False),
        ("* a=", "**", False),
        ("a **", "a", False),
        ("*args", "a=", False),
    ],
)
def test_a_signature_is_compatible_if_it_accepts_every_earlier_call(old, new, is_compatible):
    assert (not list(signature(old.split(), new.split()))) == is_compatible

"""Single cases of which line a schedule or a run belongs to, and of what the worker does about lines that it cannot store or run."""

import os
import pwd
from datetime import timedelta
from itertools import count

import pytest
from msgspec import structs
from structlog.testing import capture_logs

from tests.harness.crontab_machines import CrontabMachine
from wheelsched.core.errors import CredentialInPayload, InvalidSchedule, Unavailable
from wheelsched.core.limits import TIMEOUT_S_LONG
from wheelsched.testing import open_test_node
from wheelsched.worker import Fatal, Snooze

pytestmark = [pytest.mark.slow, pytest.mark.linux, pytest.mark.blocking_allowed]

RELEASE = "66ac82d8"


def backups(**hours):
    return "".join(f"DB={database}\n5 {hour} 1 1 * echo $DB\n" for database, hour in hours.items())


def warnings_in(events):
    return {event["event"]: event for event in events if event["log_level"] == "warning"}


@pytest.fixture
async def node():
    async with open_test_node(start="2026-02-01T00:00:00Z") as node:
        yield node


@pytest.fixture
def start(node, tmp_path):
    numbers = count()
    return lambda text, release=None, **options: CrontabMachine(node, tmp_path / str(next(numbers)), release, **options).start(text)


async def stored(node):
    return list(await node.client.schedules.list())


async def run_of(node, schedule):
    await node.client.schedules.run(schedule.name)
    return await claim(node)


async def claim(node):
    await node.advance(s=2)
    (job,) = await node.client.claim("cron", lease_s=36_000)
    return job


async def outputs(node, machine):
    return [await machine.handle(await run_of(node, schedule)) for schedule in await stored(node)]


async def linger(node, *machines):
    for _ in range(3):
        await node.advance(s=301)
        for machine in machines:
            await machine.step()


@pytest.mark.parametrize("hour", [2, 1], ids=["different times", "the same times"])
async def test_an_unedited_file_keeps_its_schedules_beside_a_worker_of_the_last_release(node, start, hour):
    old = await start(text := backups(a=1, b=hour, c=3) + "@yearly echo single\n", RELEASE)
    first, second, third, _ = await stored(node)
    await node.client.schedules.pause(first.name)
    await node.client.schedules.set(second.name, timeout_s=7200, cron=third.cron)
    waiting, before = await run_of(node, second), await stored(node)
    with capture_logs() as events:
        await linger(node, old, new := await start(text))
    assert warnings_in(events).keys() == {"crontab_line_paused"}
    changed = set()
    for earlier, later in zip(before, await stored(node), strict=True):
        assert earlier.labels.items() <= later.labels.items()
        changed |= {name for name in earlier.__struct_fields__ if getattr(earlier, name) != getattr(later, name)}
    assert changed == {"labels", "timeout_s", "version", "updated_at"}
    assert [each.timeout_s for each in await stored(node)] == [TIMEOUT_S_LONG, 7200, TIMEOUT_S_LONG, TIMEOUT_S_LONG]
    assert await new.handle(waiting) == "b"
    assert await outputs(node, new) == await outputs(node, old) == ["a", "b", "c", "single"]


async def test_the_upgrade_lifts_the_time_limit_only_once(node, start):
    await start(text := "@yearly echo one\n@yearly -s echo two\n", RELEASE)
    for each in await stored(node):
        await node.client.schedules.set(each.name, priority="bulk")
    await start(text)
    assert [(each.timeout_s, each.priority, each.overlap) for each in await stored(node)] == [
        (TIMEOUT_S_LONG, "bulk", "allow"),
        (TIMEOUT_S_LONG, "bulk", "forbid"),
    ]
    await node.client.schedules.set((await stored(node))[0].name, timeout_s=43_200)
    await start(text)
    assert (await stored(node))[0].timeout_s == 43_200


@pytest.mark.parametrize("chosen", ["Asia/Tokyo", "UTC"])
async def test_a_line_that_tz_had_moved_needs_a_choice_of_zone_and_keeps_its_settings(node, start, chosen):
    text = "TZ=Asia/Tokyo\n0 9 1 1 * echo $TZ\n"
    await start(f"CRON_{text}", RELEASE)  # The release stored the same for TZ=.
    before = await node.client.schedules.set((await stored(node))[0].name, timeout_s=7200)
    with pytest.raises(InvalidSchedule, match=r"line 2: .* CRON_TZ=Asia/Tokyo to keep its times, or CRON_TZ=UTC to"):
        await start(text)
    assert (await stored(node))[0].version == before.version
    machine = await start(f"CRON_TZ={chosen}\n{text}")
    assert [(each.name, each.time_zone, each.timeout_s) for each in await stored(node)] == [(before.name, chosen, 7200)]
    assert await outputs(node, machine) == ["Asia/Tokyo"]
    await start(text)
    assert (await stored(node))[0].time_zone == "UTC"


async def test_a_tz_with_the_machine_s_own_offsets_needs_no_choice(node, start):
    await start("CRON_TZ=Etc/UTC\n0 9 1 1 * true\n", RELEASE)
    await node.client.schedules.set((await stored(node))[0].name, timeout_s=7200)
    await start("TZ=Etc/UTC\n0 9 1 1 * true\n")
    assert [(each.time_zone, each.timeout_s) for each in await stored(node)] == [("UTC", 7200)]


async def test_a_worker_of_the_last_release_accepts_new_schedules(node, start):
    new = await start(text := backups(a=1, b=1, c=3))
    before = await stored(node)
    await linger(node, new, old := await start(text, RELEASE))
    assert await stored(node) == before
    assert await outputs(node, old) == ["a", "b", "c"]


async def test_a_run_is_refused_if_the_last_release_has_renumbered_its_line(node, start):
    old = await start(backups(a=1, b=2, c=3), RELEASE)
    waiting = await run_of(node, (await stored(node))[0])
    await old.edit(text := backups(b=2, c=3))
    with pytest.raises(Snooze):
        await (await start(text)).handle(waiting)


async def test_a_run_fails_visibly_if_a_new_worker_cannot_tell_its_line(node, start):
    machine = await start(backups(a=1))
    waiting = await run_of(node, *await stored(node))
    with capture_logs() as events:
        await machine.start(backups(b=1, a=1))
    assert warnings_in(events)["crontab_lines_ambiguous"]["schedules"] == {waiting.schedule: "line 2"}
    with pytest.raises(Snooze):
        await machine.handle(waiting)
    await linger(node, machine)
    with pytest.raises(Fatal, match="schedules run"):
        await machine.handle(structs.replace(waiting, lease_expires_at=waiting.lease_expires_at + timedelta(minutes=5)))
    assert await outputs(node, machine) == ["b", "a"]


async def test_machines_may_differ_in_their_variables(node, start):
    first, second = await start(backups(a=1, b=2)), await start(backups(x=1, y=2))
    with capture_logs() as events:
        await linger(node, first, second)
    assert not warnings_in(events)
    assert (await outputs(node, first), await outputs(node, second)) == (["a", "b"], ["x", "y"])


@pytest.mark.parametrize("release", [RELEASE, None], ids=["upgraded", "new"])
async def test_machines_may_differ_in_the_variables_of_lines_with_the_same_times(node, start, release):
    with capture_logs() as events:
        first = await start(backups(a=1, b=1), release)
        waiting = await run_of(node, (await stored(node))[1])
        second = await start(backups(x=1, y=1), release)
        for machine in (first, second, first):
            machine.release = None
            await machine.start()
            assert (await outputs(node, first), await outputs(node, second)) == (["a", "b"], ["x", "y"])
        before = await stored(node)
        await linger(node, first, second)
    assert not warnings_in(events)
    assert await stored(node) == before
    assert (await first.handle(waiting), await second.handle(waiting)) == ("b", "y")


async def test_a_machine_with_other_values_may_start_while_the_schedules_are_half_labelled(node, start):
    await start(backups(a=1, b=1), RELEASE)
    _, unlabelled = await stored(node)
    waiting = await run_of(node, unlabelled)
    await start(backups(a=1, b=1))
    await node.client.schedules.set(unlabelled.name, labels=unlabelled.labels)
    assert await (await start(backups(x=1, y=1))).handle(waiting) == "y"


@pytest.mark.parametrize("apply", [CrontabMachine.start, CrontabMachine.edit])
@pytest.mark.parametrize("hours", [{3: 1, 1: 1, 2: 1}, {3: 1, 2: 1}, {1: 1, 2: 5, 3: 1}], ids=["moved", "removed", "new times"])
async def test_a_run_and_a_pause_follow_an_edit_on_machines_with_different_values(node, start, apply, hours):
    def text(host, hours):
        return backups(**{f"{host}{number}": hour for number, hour in hours.items()})

    machines = {host: await start(text(host, {1: 1, 2: 1, 3: 1})) for host in "ab"}
    waiting = {number: await run_of(node, schedule) for number, schedule in enumerate(await stored(node), 1)}
    await node.client.schedules.pause(waiting[2].schedule)
    for host, machine in machines.items():
        await apply(machine, text(host, hours))
    machines["c"] = await start(text("c", hours))
    assert {each.name: each.paused for each in await stored(node)} == {waiting[number].schedule: number == 2 for number in hours}
    for host, machine in machines.items():
        assert [await machine.handle(waiting[number]) for number in hours] == [f"{host}{number}" for number in hours]


@pytest.mark.parametrize("release", [RELEASE, None])
@pytest.mark.parametrize(("hours", "edited"), [((1, 1), "xy"), ((1, 2), "ba")], ids=["new values", "swapped values"])
async def test_an_edit_of_several_lines_variables_keeps_their_runs(node, start, release, hours, edited):
    machine = await start(backups(a=hours[0], b=hours[1]), release)
    waiting = await run_of(node, (await stored(node))[0])
    await machine.edit(backups(**dict(zip(edited, hours, strict=True))))
    await linger(node, machine)
    assert await machine.handle(waiting) == edited[0]


@pytest.mark.parametrize("release", [RELEASE, None])
@pytest.mark.parametrize("apply", [CrontabMachine.start, CrontabMachine.edit])
async def test_two_lines_may_swap_their_times(node, start, release, apply):
    machine = await start(backups(a=1, b=2), release)
    await apply(machine, backups(a=2, b=1))
    assert await outputs(node, machine) == ["a", "b"]


async def test_a_running_worker_sees_that_lines_of_the_last_release_have_swapped_their_times(node, start):
    await start(backups(a=1, b=2), RELEASE)
    machine = await start(backups(a=1, b=2))
    await machine.edit(backups(a=2, b=1))
    assert await outputs(node, machine) == ["a", "b"]


@pytest.mark.parametrize("releases", [(RELEASE, RELEASE), (RELEASE, None), (None, None)], ids=["released", "upgraded", "new"])
@pytest.mark.parametrize(
    ("hours", "variables", "printed"),
    [((1, 2), ("DB=b", "DB=a"), ["b", "a"]), ((1, 1), ("DIR=x", "DIR=y"), ["x", "y"]), ((1, 1), ("DB=b\nDIR=x", "DIR=y"), ["bx", "by"])],
    ids=["swapped values", "another variable", "a shared value"],
)
async def test_each_machine_may_tell_the_lines_apart_in_its_own_way(node, start, releases, hours, variables, printed):
    def text(variables):
        return "".join(f"{each}\n5 {hour} 1 1 * echo $DB$DIR\n" for each, hour in zip(variables, hours, strict=True))

    first = await start(text(("DB=a", "DB=b")), releases[0])
    before = [await node.client.schedules.set(each.name, timeout_s=7200) for each in await stored(node)]
    waiting = [await run_of(node, schedule) for schedule in before]
    with capture_logs() as events:
        second = await start(text(variables), releases[0])
        for machine in (first, second, first):
            machine.release = releases[1]
            await machine.start()
            await linger(node, first, second)
            assert [await each.handle(job) for each in (first, second) for job in waiting] == ["a", "b", *printed]
    assert not warnings_in(events)
    assert [(each.cron, each.timeout_s) for each in await stored(node)] == [(each.cron, 7200) for each in before]


async def test_a_worker_may_have_new_values_at_every_start(node, start):
    machine = await start(backups(a=1, b=1))
    waiting = await run_of(node, (await stored(node))[1])
    with capture_logs() as events:
        for number in range(30):  # Their digests would not all fit in a label.
            await machine.start(backups(**{f"a{number}": 1, f"b{number}": 1}))
    assert not warnings_in(events)
    assert await machine.handle(waiting) == "b29"


async def test_a_schedule_forgets_a_value_that_has_passed_to_another_line(node, start):
    machine = await start(backups(a=1, b=2))
    waiting = await run_of(node, (await stored(node))[1])
    for text in (backups(z=1, b=2), backups(z=1, a=2), backups(a=1)):
        await machine.start(text)
    assert await machine.handle(waiting) == "a"


async def test_a_pause_survives_new_options_a_typing_mistake_and_an_edit_of_the_line_s_variable(node, start):
    await start(backups(a=1, b=1, c=1))
    await node.client.schedules.pause((await stored(node))[1].name)
    machine = await start(backups(c=1, a=1, b=1), overlap="forbid")
    await machine.edit(backups(c=1, a=1, b=99))
    await machine.edit(backups(c=1, a=1, z=1))
    assert [schedule.paused for schedule in await stored(node)] == [False, True, False]
    assert await outputs(node, machine) == ["a", "z", "c"]


async def test_a_password_is_not_used_if_another_variable_tells_the_lines_apart(node, start):
    await start("".join(f"PGPASSWORD=secret{number}\nSHARD=shard{number}\n@yearly dump\n" for number in range(2)))
    schedules = await stored(node)
    assert [each.labels["wheelsched.variables"].split()[1:] for each in schedules] == [["SHARD"]] * 2
    assert "shard" not in repr(schedules)


async def test_a_removed_line_keeps_its_pause_until_it_is_resumed(node, start):
    machine = await start(backups(a=1))
    await node.client.schedules.pause(name := (await stored(node))[0].name)
    for text in ("# nothing\n", backups(a=2), "# nothing\n"):
        await machine.edit(text)
        await linger(node, machine)
        assert [(each.name, each.paused) for each in await stored(node)] == [(name, True)]
    await node.client.schedules.resume(name)
    await node.advance(s=31)
    await machine.step()
    assert not await stored(node)


async def test_a_redrive_never_starts_a_command_that_has_been_corrected(node, start):
    edited, stale = await start("@yearly echo faulty\n"), await start("@yearly echo faulty\n")
    job = await run_of(node, *await stored(node))
    await node.client.complete(job.lease_token, "fatal_failure")
    await node.client.schedules.set(job.schedule, timeout_s=172_800)
    await node.client.jobs.redrive(job.job_id)
    job = await claim(node)
    assert await edited.handle(job) == "faulty"
    edited.path.write_text("@yearly echo right\n")
    with pytest.raises(Snooze):
        await edited.handle(job)
    with capture_logs() as events:
        await edited.edit("@yearly echo right\n")
    assert list(warnings_in(events)["crontab_settings_lost"]["settings"]) == ["timeout_s"]
    for machine in (edited, stale):
        with pytest.raises(Fatal, match=r"edited or removed.*schedules run"):
            await machine.handle(job)


async def test_a_run_is_handed_back_until_a_new_worker_has_read_the_schedules(node, start, monkeypatch):
    async def fail(*_, **__):
        raise Unavailable("a group has no leader")

    machine = await start(backups(a=1))
    job = await run_of(node, *await stored(node))
    with monkeypatch.context() as patch:
        patch.setattr(type(node.client.schedules), "list", fail)
        await machine.start()
        with pytest.raises(Snooze):
            await machine.handle(job)
    assert await machine.handle(job) == "a"


@pytest.mark.parametrize(("text", "warnings"), [("@yearly other\n", ["crontab_replaced"]), ("@yearly report\n", [])])
async def test_a_start_that_deletes_every_schedule_warns(start, text, warnings):
    await start("@yearly backup\n@yearly report\n")
    with capture_logs() as events:
        await start(text)
    assert list(warnings_in(events)) == warnings


async def test_a_line_that_the_node_rejects_is_reported_once_and_tried_again_later(node, start):
    await node.client.tenants.put("default", reject_credentials=True)
    machine = await start("@yearly echo first\n")
    text = "@yearly echo second\n@yearly echo -k=AKIA" + "Q7" * 8 + "\n"
    with capture_logs() as events:
        await machine.edit(text)
        for _ in range(3):
            await node.advance(s=60)
            await machine.step()
    assert [event["event"] for event in events if event["log_level"] == "warning"] == ["schedule_not_stored", "crontab_problem"]
    assert warnings_in(events)["crontab_problem"]["problem"].startswith("line 2: ") and "AKIA" not in repr(events)
    assert await outputs(node, machine) == ["second"]
    with pytest.raises(CredentialInPayload, match=r"line 2: .*variable"):
        await start(text)
    await node.client.tenants.put("default", reject_credentials=False)
    await linger(node, machine)
    assert len(await stored(node)) == 2


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
async def test_a_line_starts_to_run_once_its_user_exists(node, start, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(pwd, "getpwnam", {}.__getitem__)
        machine = await start("@yearly daemon echo $USER $(id -un)\n", system=True)
        await linger(node, machine)
    assert not await stored(node)
    await node.advance(s=31)
    await machine.step()
    assert await outputs(node, machine) == ["daemon daemon"]

"""A pause, a setting or a run stays with the line for which it was made.

A seeded operator edits a crontab of repeated commands, and rolls each edit out to three machines. Each command prints its variable and
its user, and that output judges which line ran. `tests/e2e/test_crontab_faults.py` adds real processes that crash.
"""

import os
import pwd
import random
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from itertools import count

import pytest
from structlog.testing import capture_logs

from tests.harness.crontab_machines import CrontabMachine
from wheelsched.commands import crontab_identity
from wheelsched.commands.crontab_file import DIGEST_TIMEOUT_S
from wheelsched.core.limits import TIMEOUT_S_LONG
from wheelsched.testing import open_test_node
from wheelsched.worker import Fatal, Snooze

pytestmark = [pytest.mark.slow, pytest.mark.linux, pytest.mark.blocking_allowed]

RELEASE = "66ac82d8"
USERS = ("root", "daemon") if os.geteuid() == 0 else (pwd.getpwuid(os.geteuid()).pw_name,)
CAME_BACK = "a paused line came back without its pause"
PAUSE_MOVED = "a pause left its line"
SETTING_MOVED = "a setting left its line"
OTHER_LINE = "a run started another line"
OLD_COMMAND = "a redrive started a removed command"


@dataclass(eq=False)
class Line:
    word: str
    user: str
    database: str
    minute: int
    name: str = ""
    paused: bool = False
    timeout_s: int = TIMEOUT_S_LONG

    @property
    def cron(self):
        return f"{self.minute} 3 * * *"

    @property
    def output(self):
        return f"{self.word} {self.database} {self.user}"


class Story:
    def __init__(self, node, folder, seed, events):
        self.node, self.client, self.rng, self.events = node, node.client, random.Random(seed), events
        # Every other story begins with the schedules that release 0.6.0 stored.
        self.machines = [CrontabMachine(node, folder / name, RELEASE if seed % 2 else None, system=True) for name in "abc"]
        self.numbers, self.shared, self.findings = count(1), 0, set()
        self.line_of_job, self.dead = {}, []
        self.lines = [Line("backup", user, "main", next(self.numbers)) for user in USERS]
        for _ in range(4):
            self.add()

    @property
    def text(self):
        entries = (f"DB={line.database}\n{line.cron} {line.user} echo {line.word} $DB $LOGNAME\n" for line in self.lines)
        return f"SHARED={self.shared}\n{''.join(entries)}"

    def check(self, holds, finding, *details):
        if not holds:
            print("FOUND:", finding, *details)
            self.findings.add(finding)

    def add(self, like=None):
        """Repeat a command with another variable, other times, or both."""
        differs = "both" if like else self.rng.choice(["variable", "times", "both"])
        like, number = like or self.rng.choice(self.lines), next(self.numbers)
        database = like.database if differs == "times" else f"db{number}"
        minute = like.minute if differs == "variable" else number
        self.lines.insert(self.rng.randint(0, len(self.lines)), Line(like.word, like.user, database, minute))

    def remove(self):
        return self.lines.pop(self.rng.randrange(len(self.lines)))

    def replace(self):
        # If the line were the only one with its variable, or shared it with all, this would be just an edit of that line.
        varied = [a for a in self.lines if any((a.word, a.user) == (b.word, b.user) and a.database != b.database for b in self.lines)]
        if varied:
            self.lines.remove(line := self.rng.choice(varied))
            self.add(line)

    def move(self):
        self.rng.shuffle(self.lines)

    def change_times(self):
        line = self.rng.choice(self.lines)
        line.minute, line.timeout_s = next(self.numbers), TIMEOUT_S_LONG

    def correct_command(self):
        line = self.remove()
        self.lines.append(Line(f"fixed{next(self.numbers)}", line.user, line.database, line.minute))

    def change_variable(self):
        self.shared += 1

    async def work(self):
        """Offer each waiting run to the machines until one takes it. Return the outputs by job id, with None for a refused run."""
        outputs = {}
        await self.node.advance(s=2)
        while jobs := await self.client.claim("cron", jobs_max=100, wait_s=0):
            for job in jobs:
                outputs[job.job_id] = output = await self.offer(job)
                if line := self.line_of_job.get(job.job_id):
                    self.judge_run(job, line, output)
                has_failed = line and (output is None or self.rng.random() < 0.4)
                await self.client.complete(job.lease_token, "fatal_failure" if has_failed else "succeeded")
                if has_failed:
                    self.dead.append(job.job_id)
        return outputs

    async def offer(self, job):
        with suppress(Fatal):
            for machine in self.rng.sample(self.machines, len(self.machines)):
                with suppress(Snooze):
                    return await machine.handle(job)

    def judge_run(self, job, line, output):
        self.check(output in (None, line.output), OTHER_LINE, line, output)
        if line not in self.lines:
            self.check(job.attempt == 1 or output != line.output, OLD_COMMAND, line)
        elif output is None:
            warned = {name for event in self.events if event["event"] == "crontab_lines_ambiguous" for name in event["schedules"]}
            self.check(job.schedule in warned, "a run was refused without a reason", line)

    async def survey(self):
        """Run every schedule, and return the schedules by their output and times."""
        runs = {(await self.client.schedules.run(each.name)).job_id: each for each in await self.client.schedules.list()}
        outputs = await self.work()
        return [((outputs[job_id], each.cron), each) for job_id, each in runs.items()]

    async def judge_schedules(self):
        found = await self.survey()
        active = Counter(key for key, schedule in found if not schedule.paused)
        self.check(active == Counter((line.output, line.cron) for line in self.lines if not line.paused), PAUSE_MOVED, active)
        for line in self.lines:
            schedule = dict(found)[line.output, line.cron]
            timeout_s = TIMEOUT_S_LONG if schedule.timeout_s == DIGEST_TIMEOUT_S else schedule.timeout_s  # The release's default is lower.
            self.check(timeout_s == line.timeout_s, SETTING_MOVED, line)
            self.check(line.name in ("", schedule.name), "a line lost its history", line, schedule.name)
            line.name, line.paused, line.timeout_s = schedule.name, schedule.paused, timeout_s

    async def administer(self, day):
        """Pause, resume and change some schedules, and then let a night's runs wait."""
        for line in self.rng.sample(self.lines, 2):
            line.paused = not line.paused
            await (self.client.schedules.pause if line.paused else self.client.schedules.resume)(line.name)
        (line := self.rng.choice(self.lines)).timeout_s = 100 + day
        await self.client.schedules.set(line.name, timeout_s=line.timeout_s)
        await self.node.advance(to=f"2026-01-{day:02}T04:00:00Z")
        by_name = {line.name: line for line in self.lines}
        self.line_of_job |= {job.job_id: by_name[job.schedule] for job in await self.client.jobs.list(queue="cron", status="QUEUED")}

    async def redrive(self):
        self.rng.shuffle(self.dead)
        for _ in self.dead[:5]:
            await self.client.jobs.redrive(self.dead.pop())
        await self.work()

    async def roll_out(self, edit):
        before = list(self.lines)
        edit()
        print(edit.__name__, *self.lines, sep="\n  ")
        first, *others = self.rng.sample(self.machines, len(self.machines))
        # A new worker cannot know the variables of a schedule that has no labels yet. `test_crontab_identity.py` covers that limit.
        is_labelled = all("wheelsched.variables" in each.labels for each in await self.client.schedules.list())
        may_restart = is_labelled or edit not in (self.add, self.replace)
        await (first.start if may_restart and self.rng.random() < 0.5 else first.edit)(self.text)
        if self.rng.random() < 0.5:
            await self.redrive()
        if self.rng.random() < 0.5:
            await self.linger({(line.output, line.cron) for line in before if line.paused and line not in self.lines})
        for machine in others:
            await self.rng.choice([machine.start, machine.edit])(self.text)
        await self.redrive()

    async def linger(self, removed_while_paused):
        """Leave the machines with different files for a quarter of an hour."""
        print("slowly")
        for _ in range(3):
            await self.node.advance(s=301)
            for machine in self.rng.sample(self.machines, len(self.machines)):
                await machine.step()
            if removed_while_paused:
                self.check(all(each.paused for key, each in await self.survey() if key in removed_while_paused), CAME_BACK)

    async def play(self):
        print("start", *self.lines, sep="\n  ")
        for machine in self.machines:
            await machine.start(self.text)
        await self.judge_schedules()
        await self.administer(day=1)
        for machine in self.machines:
            machine.release = None
            await machine.start()
        edits = [self.add, self.add, self.remove, self.remove, self.replace, self.move, self.change_times, self.correct_command]
        for day, edit in enumerate(self.rng.sample([*edits, self.change_variable], 7), 2):
            await self.roll_out(edit)
            await self.judge_schedules()
            await self.administer(day)


@pytest.fixture(autouse=True)
def without_dst_comparison(monkeypatch):
    """Leave out a warning of the importer that would take half of the time."""
    monkeypatch.setattr("wheelsched.cron.importers.plan.divergence", lambda *_: None)


async def findings_of(folder, seed):
    async with open_test_node(seed=seed, start="2026-01-01T00:00:00Z") as node:
        with capture_logs() as events:
            story = Story(node, folder, seed, events)
            await story.play()
    return story.findings


@pytest.mark.parametrize("seed", [*range(3), *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(3, 200))])
async def test_a_pause_a_setting_and_a_run_stay_with_their_line(tmp_path, seed):
    assert await findings_of(tmp_path, seed) == set()


@pytest.mark.parametrize(
    ("owner", "name", "bug", "findings"),
    [
        (crontab_identity._Family, "_pair_by_variables", lambda *_, **__: None, {PAUSE_MOVED, SETTING_MOVED}),
        (crontab_identity, "line_id", lambda _: "0", {OTHER_LINE}),
    ],
    ids=["lines are matched without their variables", "a run belongs to whichever line has its name"],
)
@pytest.mark.soak
async def test_the_story_finds_a_planted_bug(tmp_path_factory, monkeypatch, owner, name, bug, findings):
    monkeypatch.setattr(owner, name, bug)
    for seed in range(20):
        if findings:
            findings = findings - await findings_of(tmp_path_factory.mktemp("story"), seed)
    assert not findings

"""Crontab workers of today's code or of a release, whose loops a test steps on a test node's clock.

Their commands really run, but only once for each environment and user, so they must do nothing but print.
"""

import functools
import importlib.util
import subprocess
import sys
from types import SimpleNamespace
from unittest.mock import AsyncMock, patch

from tests.harness.releases import ROOT, release_tree
from wheelsched.cron.importers import read_crontab
from wheelsched.worker.attempt import retry_rules


@functools.cache
def crontab_code(release=None):
    """Return a private copy of the crontab modules. Those of a release run on today's SDK."""
    importlib.import_module("wheelsched.commands.crontab_app")
    tree, modules = release_tree(release) if release else ROOT, {}
    with patch.dict(sys.modules):
        for part in ("entry", "file", "schedules", "keeper", "app"):
            name = f"wheelsched.commands.crontab_{part}"
            spec = importlib.util.spec_from_file_location(name, tree / f"{name.replace('.', '/')}.py")
            modules[part] = sys.modules[name] = importlib.util.module_from_spec(spec)
            with patch.object(retry_rules, "SERVER_POLICY", {"max_attempts": 6}, create=True):  # release 0.6.0 imports this
                spec.loader.exec_module(modules[part])
    modules["app"]._run, modules["app"].Launcher = _run_at_once, lambda *_, **__: None
    if release:
        modules["file"].read_crontab = _read_as_released
    else:
        modules["app"]._give_way_to_later_run = AsyncMock()  # The tests let runs wait for hours, and judge each.
    return SimpleNamespace(**modules)


def _read_as_released(*arguments, **options):
    plan = read_crontab(*arguments, **options)
    for schedule in plan.schedules:
        schedule.job_template["payload"]["command"] = schedule.source_name
        schedule.job_template["timeout_s"] = 43_200
    return plan


async def _run_at_once(launcher, job, entry, **_):
    invocation = entry.invocation({})
    user = invocation.identity and invocation.identity.uid
    job.output = _output_of(tuple(invocation.arguments), tuple(invocation.variables.items()), user)


@functools.cache
def _output_of(arguments, variables, user):
    return subprocess.check_output(arguments, env=dict(variables), user=user, text=True).strip()


class CrontabMachine:
    def __init__(self, node, folder, release=None, **options):
        self.node, self.release, self.options = node, release, options
        folder.mkdir()
        self.path = folder / "crontab"

    async def start(self, text=None):
        """Start or restart the worker, which then remembers nothing."""
        if text is not None:
            self.path.write_text(text)
        code = crontab_code(self.release)
        code.keeper.time = code.app.time = SimpleNamespace(monotonic=lambda: self.node.clock.wall_ms() / 1000)
        code.schedules._SWAP_MARGIN_S = 0
        file = code.file.CrontabFile(path=self.path, queue="cron", zone="UTC", **self.options)
        self.app = code.app.crontab_app(file, file.parse(file.read()), lease_s=45)
        self.keeper = self.app._settings.schedule_keeper.__self__
        self.keeper._schedules = code.schedules.CrontabSchedules(self.node.client, file)
        await self.step()
        return self

    async def step(self):
        await self.keeper.poll_file()
        await self.keeper.update_schedules(self.keeper._schedules)

    async def edit(self, text):
        self.path.write_text(text)
        for _ in range(crontab_code(self.release).keeper.SETTLED_POLLS):
            await self.step()

    async def handle(self, claimed):
        """Return what a claimed job's command prints, or raise the handler's `Snooze` or `Fatal`."""
        job = SimpleNamespace(**{name: getattr(claimed, name) for name in claimed.__struct_fields__}, _claimed=claimed)
        await self.app.tasks["cron"](job)
        return job.output

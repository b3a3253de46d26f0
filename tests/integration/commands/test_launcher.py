"""How the launcher waits for a command."""

import asyncio
import os
from types import SimpleNamespace

import pytest

from wheelsched.commands import launcher


@pytest.mark.virtual_time
@pytest.mark.parametrize(("runs_s", "noticed_by_s"), [(0.002, 0.005), (10, 10.051)])
async def test_without_process_descriptors_an_exit_is_still_noticed_promptly(runs_s, noticed_by_s, monkeypatch):
    monkeypatch.delattr(os, "pidfd_open", raising=False)
    now_s = asyncio.get_running_loop().time
    began_s = now_s()
    await launcher._wait_process(SimpleNamespace(poll=lambda: 0 if now_s() - began_s >= runs_s else None))
    assert runs_s <= now_s() - began_s <= noticed_by_s

"""What the Tab key offers."""

from __future__ import annotations

import asyncio
import socket

import pytest
from click.shell_completion import ShellComplete
from click.testing import CliRunner

from wheelsched.cli import completion
from wheelsched.cli.main import cli
from wheelsched.testing import open_test_node


def offered(line: str) -> list[str]:
    *words, begun = line.split(" ")
    return [item.value for item in ShellComplete(cli, {}, "wheelsched", "").get_completions(words, begun)]


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_the_script_asks_the_command(shell: str) -> None:
    assert f"_WHEELSCHED_COMPLETE={shell}_complete" in CliRunner().invoke(cli, ["completion", shell]).stdout


def test_commands_and_options_are_offered() -> None:
    assert offered("sch") == ["schedules"]
    assert offered("--v") == ["--version"]
    assert offered("jobs create --del") == ["--delay"]


async def test_names_come_from_the_node(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(completion, "PATIENCE_S", 60)
    async with open_test_node(serve=True) as node:
        await node.client.queues.put("mail")
        await node.client.schedules.put("digest", "report", every_s=60)
        assert await asyncio.to_thread(offered, f"queues pause --url {node.url} m") == ["mail"]
        monkeypatch.setenv("WHEELSCHED_URL", node.url)
        assert await asyncio.to_thread(offered, "jobs list --queue m") == ["mail"]
        assert await asyncio.to_thread(offered, "schedules pause ") == ["digest"]
        assert await asyncio.to_thread(offered, "tenants get ") == []


@pytest.mark.slow
def test_a_node_that_is_silent_is_not_waited_for(capsys: pytest.CaptureFixture[str]) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        assert offered(f"queues pause --url http://127.0.0.1:{silent.getsockname()[1]} ") == []
    assert capsys.readouterr() == ("", "")

"""Files of tokens and certificates under a running node."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from wheelsched.core.tokens import tokens_of
from wheelsched.runtime.file_watcher import POLL_INTERVAL_S, FileWatcher

OLD, NEW = "wst_" + "a" * 43, "wst_" + "b" * 43


def test_tokens_stand_one_a_line() -> None:
    assert tokens_of(f"{OLD}\r\n\n{NEW}".encode()) == (OLD, NEW)
    assert tokens_of(b"!" * 32 + b"\n" + b"~" * 256) == ("!" * 32, "~" * 256)


@pytest.mark.parametrize("line", ["a" * 31, "a" * 257, "a" * 40 + " b", "ä" * 40, "a" * 20 + "\ufeff" + "a" * 20])
def test_a_line_that_is_no_token_is_named_and_not_shown(line: str) -> None:
    with pytest.raises(ValueError, match="line 3 is not a token") as caught:
        tokens_of(f"{OLD}\n\n{line}\n{NEW}\n".encode())
    assert "aaa" not in str(caught.value)


@pytest.mark.parametrize("content", [b"", b"\n\r\n"])
def test_a_file_without_a_token_is_refused(content: bytes) -> None:
    with pytest.raises(ValueError, match="no token"):
        tokens_of(content)


async def test_a_change_is_taken_up_and_a_fault_keeps_what_was_there(tmp_path: Path) -> None:
    """In the order of a bad day: replaced, emptied, gone, mended."""
    path = tmp_path / "tokens"
    path.write_text(OLD)
    all_files = FileWatcher()
    with pytest.raises(OSError, match="gone"):
        all_files.follow([str(tmp_path / "gone")], (tmp_path / "gone").read_bytes)
    tokens = all_files.follow([str(path)], lambda: tokens_of(path.read_bytes()))
    assert tokens.value == (OLD,)

    async def told() -> str:
        with capture_logs() as lines:
            await all_files.reload()
            await all_files.reload()
        (line,) = lines
        assert OLD not in str(line) and NEW not in str(line)
        return f"{line['log_level']} {line['event']}"

    path.write_text(NEW)
    assert await told() == "info file_reloaded"
    assert tokens.value == (NEW,)
    path.write_text("")
    assert await told() == "error file_unusable"
    path.unlink()
    assert await told() == "error file_unusable"
    assert tokens.value == (NEW,)
    path.write_text(OLD)
    assert await told() == "info file_reloaded"
    assert tokens.value == (OLD,)


@pytest.mark.virtual_time
async def test_nobody_has_to_ask_for_a_look(tmp_path: Path) -> None:
    path = tmp_path / "x"
    path.write_text("1")
    all_files = FileWatcher()
    content = all_files.follow([str(path)], path.read_text)
    running = asyncio.ensure_future(all_files.run())
    path.write_text("2")
    await asyncio.sleep(POLL_INTERVAL_S + 1)
    assert content.value == "2"
    running.cancel()

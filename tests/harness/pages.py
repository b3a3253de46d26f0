"""Runs the code blocks of a manual page as a reader would: in order, in one folder, against one node.

sh      Pasted into one shell, which exits if a line fails. A block that ends by starting a node or a worker gets its own terminal.
python  Run in one namespace, with top-level `await`. If the first line is `# name.py`, the block is saved under that name and imported.
        After `<!-- saved -->` it is only saved, which is for modules that would change the state of the test process.
yaml    Validated as settings. After `<!-- applied -->`, the node is restarted with them.
json    Parsed.
text    Skipped, like `mermaid`, because it shows output or a diagram.

Any other block must follow `<!-- not run: the reason -->`. If a page uses a node but does not start one, one is started for it.
Blocks that change a machine have such a remark, and only `operators.py` runs them.
A page also fails if its code creates a coroutine and never awaits it, whether in this process or in one that it starts.
"""

from __future__ import annotations

import ast
import asyncio
import gc
import importlib
import inspect
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import sysconfig
import time
import warnings
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from types import CoroutineType
from typing import Any, Final, NamedTuple

import pytest

from tests.harness.isolation import is_unguarded
from tests.harness.links import free_ports
from tests.harness.process import NodeProcess
from wheelsched.cli.processes.serve import DEV_GROUP_COUNT
from wheelsched.runtime.config import check_settings

ROOT: Final = Path(__file__).resolve().parents[2]
# This prefix replaces `10.0.0.` in examples. On Linux, all of 127.0.0.0/8 is loopback, and the process id keeps concurrent runs apart.
OWN_NETWORK: Final = f"127.{1 + os.getpid() // 250 % 250}.{1 + os.getpid() % 250}."

_BLOCK: Final = re.compile(r"^(?: *<!-- ([^\n]*) -->\n+)?( *)```(\S*)\n(.*?)^\2```$", re.DOTALL | re.MULTILINE)
_FILE_NAME: Final = re.compile(r"# (\S+\.py)\n")
_STARTS_NODE: Final = re.compile(r"^wheelsched (dev|serve)\b", re.MULTILINE)
_BRINGS_NODE: Final = re.compile(r"wheelsched worker .*--data-dir|App\(data_dir=")
_GOES_ON: Final = re.compile(r"^wheelsched (dev|serve|worker)\b[^&\n]*\n\Z", re.MULTILINE)
_IS_UP: Final = "listens on http|worker_started"
_STRICT: Final = """set -o pipefail; trap 'echo "the page fails at: $BASH_COMMAND" >&2; exit 1' ERR\n"""
NEVER_AWAITED: Final = "was never awaited"
_PATIENCE_S: Final = 120


class Block(NamedTuple):
    place: str
    language: str
    text: str
    remark: str


def blocks_of(page: Path) -> Iterator[Block]:
    """Yield the page's code blocks that must be run."""
    return (
        block for block in all_blocks_of(page) if block.language not in ("text", "mermaid") and not block.remark.startswith("not run: ")
    )


def all_blocks_of(page: Path) -> Iterator[Block]:
    text = page.read_text(encoding="utf-8")
    for found in _BLOCK.finditer(text):
        remark, _, language, code = found.groups("")
        line = text.count("\n", 0, found.start(3)) + 1
        yield Block(f"{page.name}:{line}", language, code, remark)


@contextmanager
def requiring_awaits(folder: Path) -> Iterator[None]:
    """Fail if a page's block, or a file in `folder`, creates a coroutine in this thread and never starts it."""

    def is_from_example(value: object) -> bool:
        origin = (type(value) is CoroutineType and value.cr_origin) or ()
        return any(re.search(r":\d+$", file) or Path(file).is_relative_to(folder) for file, _, _ in origin)

    def unstarted() -> list[Any]:
        found = [each for each in gc.get_objects() if type(each) is CoroutineType and is_from_example(each)]
        return [each for each in found if inspect.getcoroutinestate(each) == inspect.CORO_CREATED]

    depth = sys.get_coroutine_origin_tracking_depth()
    sys.set_coroutine_origin_tracking_depth(2)  # A method such as `job.step` creates the coroutine for its caller.
    try:
        with warnings.catch_warnings(record=True) as caught:
            warnings.filterwarnings("always", f".* {NEVER_AWAITED}")
            yield
            forgotten = {*unstarted(), *(each.source for each in caught if is_from_example(each.source))}
    finally:
        sys.set_coroutine_origin_tracking_depth(depth)
    for coroutine in forgotten:
        coroutine.close()  # A later page must not find it again.
    assert not forgotten, [f"{each.__qualname__} {NEVER_AWAITED}: {each.cr_origin}" for each in forgotten]


@contextmanager
def reading(folder: Path, venv: str | None = None) -> Iterator[Reader]:
    """Yield a `Reader` that works in `folder`, which is made to look like a clone after `make setup`."""
    if is_unguarded():
        pytest.skip("the manual's examples run only in a network namespace, which this system does not allow")
    (folder / ".venv/bin").mkdir(parents=True)
    (folder / ".venv/bin/activate").touch()
    (folder / ".venv/bin/wheelsched").symlink_to(Path(f"{venv}/bin" if venv else sysconfig.get_path("scripts"), "wheelsched").absolute())
    (folder / ".curlrc").write_text("fail\nshow-error\n")
    with pytest.MonkeyPatch.context() as patch, ExitStack() as stack:
        reader = Reader(folder, stack)
        for name in [name for name in os.environ if name.startswith(("WHEELSCHED_", "CURL_"))]:
            patch.delenv(name)
        patch.setenv("WHEELSCHED_URL", reader.url)
        patch.setenv("PATH", f"{venv}/bin" if venv else sysconfig.get_path("scripts"), prepend=os.pathsep)
        patch.syspath_prepend(folder)
        patch.chdir(folder)
        with requiring_awaits(folder):
            yield reader
    assert NEVER_AWAITED not in reader.shown, reader.shown
    # Some examples' jobs fail, and a worker logs that with an indented traceback. Any other traceback is a crash.
    assert "Traceback" not in re.sub(r"(?m)(\] job \w+ in queue .*\n) +Traceback", r"\1", reader.shown), reader.shown


class Reader:
    """Runs a page's blocks. Its ports may be in use on this machine, so they are replaced by free ones, in `conf/` too."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self._folder, self._stack = folder, stack
        self._ports = dict(zip(("8080", "8081", "8082", "8083", "7081", "7082", "7083"), free_ports(7), strict=True))
        self.url = f"http://127.0.0.1:{self._ports['8080']}"
        self._node = NodeProcess(folder / "node", command=("dev",), settings={"http.port": self._ports["8080"]})
        stack.callback(self._node.kill)
        self._terminals: list[Terminal] = []  # the reader's shell first, then those that run nodes and workers
        self.names: dict[str, Any] = {"__name__": "page"}
        self._runner = stack.enter_context(asyncio.Runner(loop_factory=asyncio.new_event_loop))
        (folder / "conf").mkdir()
        for file in (ROOT / "conf").glob("*.yaml"):
            (folder / "conf" / file.name).write_text(self._with_own_addresses(file.read_text(encoding="utf-8")), encoding="utf-8")

    @property
    def shown(self) -> str:
        """The output of all terminals, followed by the node's log."""
        return "".join(terminal.shown for terminal in self._terminals) + self._node.log()

    def follow(self, page: Path) -> None:
        blocks = list(blocks_of(page))
        code = "".join(block.text for block in blocks if block.language in ("sh", "python"))
        for program in ("curl", "jq"):
            if re.search(rf"\b{program} ", code) and not shutil.which(program):
                pytest.skip(f"no {program}")
        if _BRINGS_NODE.search(code):
            del os.environ["WHEELSCHED_URL"]  # `reading` restores it.
        elif ("wheelsched" in code or "curl" in code) and not _STARTS_NODE.search(code):
            self._node.start()
        self._open_terminal()
        for block in blocks:
            try:
                self._do(block._replace(text=self._with_own_addresses(block.text)))
            except Exception as error:
                error.add_note(f"in the block at {block.place}")
                raise
        self._wait_until_up()

    def _with_own_addresses(self, text: str) -> str:
        for port, own in self._ports.items():
            text = re.sub(rf"(localhost|127\.0\.0\.1):{port}", f"127.0.0.1:{own}", text)
        return text.replace("10.0.0.", OWN_NETWORK)

    def _do(self, block: Block) -> None:
        if block.language == "sh" and (command := _GOES_ON.search(block.text)):
            port = f"export WHEELSCHED_HTTP__PORT={self._ports['8080']}\n" if command[1] == "dev" else ""
            self._open_terminal().paste(port + block.text)
            return
        # Wait only here, not after starting each node, because the nodes of a cluster wait for each other.
        self._wait_until_up()
        match block.language:
            case "sh":
                self._terminals[0].paste(f"{{ {block.text}}} </dev/null\necho done with {block.place}.\n")
                self._terminals[0].wait_for(re.escape(f"done with {block.place}."))
            case "python":
                self._run_python(block)
            case "yaml":
                self._take_settings(block)
            case "json":
                json.loads(block.text)
            case other:
                raise AssertionError(f"nobody runs a block of {other or 'no language'}; see tests/harness/pages.py")

    def _run_python(self, block: Block) -> None:
        if named := _FILE_NAME.match(block.text):
            file = self._folder / named[1]
            file.write_text(block.text, encoding="utf-8")
            if block.remark == "saved":
                return
            importlib.invalidate_caches()
            self._stack.callback(sys.modules.pop, file.stem, None)
            importlib.import_module(file.stem)
            return
        running = eval(compile(block.text, block.place, "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT), self.names)
        if inspect.iscoroutine(running):
            self._runner.run(running)

    def _take_settings(self, block: Block) -> None:
        file = self._folder / "settings.yaml"
        file.write_text(block.text, encoding="utf-8")
        check_settings(file)
        if block.remark == "applied":
            self._node.kill()
            self._node.command = ("serve", "-c", str(file))
            self._node.settings["cluster.group_count"] = DEV_GROUP_COUNT
            self._node.start()

    def _open_terminal(self) -> Terminal:
        self._terminals.append(self._stack.enter_context(closing(Terminal(self._folder / f"terminal-{len(self._terminals)}"))))
        return self._terminals[-1]

    def _wait_until_up(self) -> None:
        for terminal in self._terminals[1:]:
            terminal.wait_for(_IS_UP)


class Terminal:
    """A new bash shell whose output goes to the file `screen`. `wrapper` is a command that runs the shell."""

    def __init__(self, screen: Path, wrapper: tuple[str, ...] = (), patience_s: float = _PATIENCE_S) -> None:
        self._screen, self._patience_s = screen, patience_s
        with screen.open("w") as shown:
            self._shell = subprocess.Popen(
                [*wrapper, "bash", "--norc"],
                env={**os.environ, "HOME": str(screen.parent)},
                start_new_session=True,
                bufsize=0,
                stdin=subprocess.PIPE,
                stdout=shown,
                stderr=subprocess.STDOUT,
            )
        self.paste(_STRICT)

    @property
    def shown(self) -> str:
        return self._screen.read_text(encoding="utf-8", errors="replace")

    def paste(self, lines: str) -> None:
        assert self._shell.stdin is not None
        self._shell.stdin.write(lines.encode())

    def wait_for(self, pattern: str) -> None:
        give_up = time.monotonic() + self._patience_s
        while not re.search(pattern, self.shown):
            assert self._shell.poll() is None and time.monotonic() < give_up, self.shown[-3000:]
            time.sleep(0.1)

    def close(self) -> None:
        """Kill the shell and everything that runs in it."""
        with suppress(ProcessLookupError, PermissionError):  # macOS raises the second if only zombies are left
            os.killpg(self._shell.pid, signal.SIGKILL)
        self._shell.communicate()

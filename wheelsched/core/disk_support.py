"""Whether this Python can keep a node's data on disk. That takes rocksdict, which the package installs only on Python 3.14.

The modules that use rocksdict name it in `__lazy_modules__`, so from Python 3.15 on they can be imported without it.
"""

from __future__ import annotations

import json
import platform
import re
import shlex
import sys
from collections.abc import Sequence
from importlib.util import find_spec
from typing import Final

from wheelsched.core.platforms import path_of_file_url

NODE_PYTHON: Final = "3.14"
_CREDENTIALS: Final = re.compile(r"://.*@")
_UNKNOWN_SOURCE: Final = "/path/to/wheelsched"


def has_rocksdict() -> bool:
    """Return True if a data directory can be opened in this environment."""
    return find_spec("rocksdict") is not None


def describe_missing_rocksdict(arguments: Sequence[str] | None = None) -> str:
    """Return the problem, and the command that runs `wheelsched` with `arguments`, or this process's, on a Python that has rocksdict."""
    shown = [_CREDENTIALS.sub("://***@", text) for text in (sys.argv[1:] if arguments is None else arguments)]
    command = shlex.join(["uvx", "--python", NODE_PYTHON, "--from", _find_source(), "wheelsched", *shown])
    return f"a data directory needs rocksdict, which this Python {platform.python_version()} lacks; use Python {NODE_PYTHON}: `{command}`"


def _find_source() -> str:
    """Return the clone or git URL that the package was installed from. Its bare name would install whatever PyPI has under that name."""
    from importlib.metadata import PackageNotFoundError, distribution  # slow to import

    try:
        origin = json.loads(distribution("wheelsched").read_text("direct_url.json") or "{}")
    except (PackageNotFoundError, ValueError):
        return _UNKNOWN_SOURCE
    match origin:
        case {"url": str(url), "vcs_info": {"vcs": str(kind), "commit_id": str(commit)}}:
            return f"{kind}+{url}@{commit}"
        case {"url": str(url), "dir_info": dict()}:
            return str(path_of_file_url(url))
    return _UNKNOWN_SOURCE

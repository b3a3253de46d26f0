"""Stands in for `python3.14 -m venv`, and for that environment's `pip install .`, because tests cannot download packages.

The environment is real. It links to the package in the working directory, and takes the dependencies from the tests' own environment.
"""

import sys
import sysconfig
import venv
from pathlib import Path


def write_script(path, text):
    path.write_text(text)
    path.chmod(0o755)


match sys.argv[1:]:
    case ["-m", "venv", folder]:
        venv.create(folder, symlinks=True)
        write_script(Path(folder, "bin/pip"), f'#!/bin/sh\nexec "{sys.executable}" "{__file__}" pip {folder} "$@"\n')
    case ["pip", folder, "install", "-c", constraints, "." | ".[notify]"] if Path(constraints).exists():
        (packages,) = Path(folder).glob("lib/*/site-packages")
        (packages / "wheelsched").symlink_to(Path("wheelsched").resolve())
        (packages / "dependencies.pth").write_text(sysconfig.get_path("purelib"))
        write_script(Path(folder, "bin/wheelsched"), f"#!{folder}/bin/python\nfrom wheelsched.cli import main\nmain()\n")
    case other:
        sys.exit(f"this stand-in for python3 and pip does not know {other}")

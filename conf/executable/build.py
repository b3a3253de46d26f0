"""Builds the single executable: `python conf/executable/build.py TARGET [GLIBC]`. With `GLIBC`, it fails if the result needs a newer one.

PyInstaller collects the interpreter and the packages in a folder, which is then compressed and appended to `launcher.c`.
"""

import hashlib
import json
import os
import platform
import re
import subprocess
import sys
import tempfile
import zlib
from collections.abc import Iterable
from importlib import metadata
from pathlib import Path
from typing import Final

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from zlib_ng import gzip_ng

from wheelsched._native import missing_modules
from wheelsched.cli.doctor import is_python_unoptimised

HERE: Final = Path(__file__).resolve().parent
ROOT: Final = HERE.parents[1]
# Only applications import these.
APPLICATION_PACKAGES: Final = ("wheelsched.celery", "wheelsched.django")
# PyInstaller cannot follow these packages' imports, which happen in compiled code or by name.
WHOLE_PACKAGES: Final = ("tzdata", "obstore", "rocksdict", "msgspec", "cron_descriptor", "apprise", "markdown")


def required_distributions(name: str, extras: Iterable[str]) -> set[str]:
    """Return a distribution and all that it depends on."""
    found = {str(canonicalize_name(name))}
    for requirement in map(Requirement, metadata.requires(name) or ()):
        if requirement.marker is None or any(requirement.marker.evaluate({"extra": extra}) for extra in ("", *extras)):
            found |= required_distributions(requirement.name, requirement.extras)
    return found


def dependency_options() -> Iterable[str]:
    """Include the dependencies with their licences, and exclude whatever else the environment has, such as the test tools."""
    required = required_distributions("wheelsched", ["notify", "otel"])
    for name in sorted(required - {"wheelsched"}):  # Our own metadata names the directory of this checkout.
        yield f"--copy-metadata={name}"
        if name.startswith("opentelemetry"):
            yield from (f"--hidden-import={point.module}" for point in metadata.distribution(name).entry_points)
    for package, owners in metadata.packages_distributions().items():
        if package.isidentifier() and required.isdisjoint(map(canonicalize_name, owners)):
            yield f"--exclude-module={package}"
    yield from (f"--collect-all={package}" for package in WHOLE_PACKAGES)


def source_options() -> Iterable[str]:
    """List our modules and data files, because commands and child processes are imported by name."""
    yield f"--add-data={ROOT / 'LICENSE'}:."
    for path in sorted((ROOT / "wheelsched").rglob("*.*")):
        folder = path.parent.relative_to(ROOT)
        module = ".".join([*folder.parts, path.name.partition(".")[0]]).removesuffix(".__init__")
        if path.is_file() and path.suffix not in (".pyc", ".pyi") and not module.startswith(APPLICATION_PACKAGES):
            yield f"--hidden-import={module}" if path.suffix in (".py", ".so") else f"--add-data={path}:{folder}"


def collect(scratch: Path) -> Path:
    options = ["--name=wheelsched", "--log-level=ERROR", "--noupx", f"--paths={ROOT}", *dependency_options(), *source_options()]
    options += [f"--exclude-module={name}" for name in ("tkinter", "readline", *APPLICATION_PACKAGES)]
    subprocess.run([sys.executable, "-m", "PyInstaller", *options, HERE / "entry.py"], cwd=scratch, check=True)
    return scratch / "dist/wheelsched"


def strip_debug_information(folder: Path) -> None:
    """Shrink the interpreter and our compiled modules. Wheels stay as they are, because `strip` can break what auditwheel has patched."""
    patterns = ("libpython*.so*", "lib-dynload/*.so", "wheelsched/_native/*.so")
    files = [path for pattern in patterns for path in folder.rglob(pattern) if not path.is_symlink()]
    subprocess.run(["strip", "--strip-debug", *files], check=True)


def pack(folder: Path, header: Path) -> bytes:
    """Return the compressed contents of a folder, and write the C header that lists them."""
    entries, contents = [], bytearray()
    for path in sorted(folder.rglob("*")):
        name = json.dumps(str(path.relative_to(folder)))
        if path.is_symlink():
            entries.append(f"{{{name}, S_IFLNK, 0, {json.dumps(str(path.readlink()))}}},")
        elif path.is_dir():
            entries.append(f"{{{name}, S_IFDIR}},")
        else:
            content = path.read_bytes()
            contents += content
            entries.append(f"{{{name}, S_IFREG, {len(content)}, NULL, {zlib.crc32(content)}UL}},")
    packed = gzip_ng.compress(contents, compresslevel=6, mtime=0)
    definitions = [
        f'#define BUILD_ID "{hashlib.sha256(packed).hexdigest()[:16]}"',
        f"#define PACKED_BYTES {len(packed)}L",
        f"#define UNPACKED_MB {(len(contents) + 4096 * len(entries)) // 1_000_000 + 1}",
    ]
    header.write_text("\n".join([*definitions, "static const struct entry ENTRIES[] = {", *entries, "{NULL}};\n"]))
    return packed


def needed_glibc(files: Iterable[Path]) -> tuple[int, ...]:
    """Return the newest version of glibc whose symbols any of these programs and libraries uses."""
    headers = subprocess.check_output(["objdump", "--private-headers", *files], text=True)
    references = re.findall(r"^ +0x\w+ 0x\w+ \d+ GLIBC_(\d+)\.(\d+)", headers, re.MULTILINE)
    return max(tuple(map(int, version)) for version in references)


def build(target: Path, glibc_max: str = "") -> None:
    if sys.platform != "linux":
        sys.exit("The executable can be built only on Linux.")
    compiler = os.environ.get("CC", "cc")
    if missing_modules() or subprocess.run([compiler, "-E", "-"], input=b"#include <zlib.h>", capture_output=True).returncode:
        sys.exit(
            "The executable needs the compiled modules and zlib's header. Install Python's headers and, on Debian, gcc and zlib1g-dev."
        )
    with tempfile.TemporaryDirectory() as name:
        scratch = Path(name)
        folder = collect(scratch)
        strip_debug_information(folder)
        packed = pack(folder, scratch / "files.h")
        subprocess.run([compiler, "-O2", "-s", "-Wall", "-I.", HERE / "launcher.c", "-lz", "-o", "launcher"], cwd=scratch, check=True)
        glibc = needed_glibc([scratch / "launcher", folder / "wheelsched", *folder.rglob("*.so"), *folder.rglob("*.so.*")])
        if glibc_max and glibc > tuple(map(int, glibc_max.split("."))):
            sys.exit(f"The executable would need glibc {glibc[0]}.{glibc[1]}, which is newer than {glibc_max}.")
        target.parent.mkdir(parents=True, exist_ok=True)
        target.write_bytes((scratch / "launcher").read_bytes() + packed)
    target.chmod(0o755)
    print(f"Built {target} ({target.stat().st_size / 1e6:.0f} MB), which needs glibc {glibc[0]}.{glibc[1]} or later.")
    print(f"It contains Python {platform.python_version()}.")
    if is_python_unoptimised():
        print("A node is faster on an optimised Python, which `make binary-portable` fetches.")


if __name__ == "__main__":
    build(Path(sys.argv[1]), *sys.argv[2:3])

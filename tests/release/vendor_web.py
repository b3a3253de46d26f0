"""Copies the console's libraries out of their npm packages: `python tests/release/vendor_web.py`. Needs npm, which nothing else does."""

from __future__ import annotations

import json
import re
import subprocess
import tarfile
import tempfile
from collections.abc import Iterator
from hashlib import sha256
from pathlib import Path

VENDOR = Path(__file__).resolve().parents[2] / "wheelsched/api/console/assets/vendor"
# Package, version, and our name of each of its files.
PACKAGES = (
    ("preact", "11.3.0", {"preact.js": "dist/preact.mjs", "hooks.js": "hooks/dist/hooks.mjs", "preact-LICENSE.txt": "LICENSE"}),
    ("htm", "3.1.1", {"htm.js": "dist/htm.mjs", "htm-LICENSE.txt": "LICENSE"}),
)


def vendor(package: str, version: str, files: dict[str, str]) -> Iterator[dict[str, str]]:
    with tempfile.TemporaryDirectory() as folder:
        name = subprocess.check_output(["npm", "pack", "--silent", f"{package}@{version}"], cwd=folder, text=True).strip()
        with tarfile.open(Path(folder, name)) as archive:
            licence = json.load(archive.extractfile("package/package.json"))["license"]
            for ours, theirs in files.items():
                # A policy without inline script allows no import map.
                body = archive.extractfile(f"package/{theirs}").read().replace(b'from"preact"', b'from"./preact.js"')
                body = re.sub(rb"//# sourceMappingURL=.*\n?", b"", body)
                (VENDOR / ours).write_bytes(body)
                yield {"package": package, "version": version, "licence": licence, "file": ours, "sha256": sha256(body).hexdigest()}


if __name__ == "__main__":
    rows = [row for package in PACKAGES for row in vendor(*package)]
    (VENDOR / "vendored.json").write_text(json.dumps(rows, indent=2) + "\n")

"""Write every generated file, or with `--check` fail if one is out of date: `python -m codegen.generate [--check]`."""

from __future__ import annotations

import argparse
import runpy
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

from codegen.regions import ROOT, GeneratedFiles


def python_sources() -> GeneratedFiles:
    """Yield the generated parts of the package."""
    from codegen import blocking_client, problems, settings

    yield from problems.python_files()
    yield from settings.python_files()
    yield from blocking_client.files()


def derived_files() -> GeneratedFiles:
    """Yield the pages, configuration files and TypeScript types, which are derived from the package."""
    from codegen import (
        api_tables,
        attempt_outcomes,
        command_reference,
        http_reference,
        imported_fields,
        job_states,
        limits,
        metrics,
        node_settings,
        problems,
        settings,
    )
    from wheelsched.runtime.config import reference_yaml

    yield from settings.other_files()
    yield from api_tables.files()
    yield from http_reference.files()
    yield from command_reference.files()
    yield from node_settings.files()
    yield from attempt_outcomes.files()
    yield from imported_fields.files()
    yield from job_states.files()
    yield from limits.files()
    yield from metrics.files()
    yield from problems.other_files()
    yield ROOT / "conf/reference.yaml", reference_yaml()
    dashboard = runpy.run_path(str(ROOT / "docs/draw_dashboard.py"))
    yield dashboard["FILE"], dashboard["drawn"]()
    yield ROOT / "docs/reference/python.md", runpy.run_path(str(ROOT / "docs/draw_python.py"))["drawn"]()
    types = runpy.run_path(str(ROOT / "sdk/typescript/generate_types.py"))
    yield from ((types["FOLDER"] / name, text) for name, text in types["files"]().items())


def update(stage: Callable[[], GeneratedFiles], *, write: bool) -> list[Path]:
    """Return the stage's files that are out of date, and rewrite them if `write` is set."""
    stale = []
    for path, text in stage():
        if not path.exists() or path.read_text(encoding="utf-8") != text:
            stale.append(path)
            if write:
                path.write_text(text, encoding="utf-8")
    return stale


def update_all(*, write: bool) -> Iterator[Path]:
    """Run each stage in a new process, so that it imports what the stage before it wrote. Yield the files that were out of date."""
    with ProcessPoolExecutor(1, max_tasks_per_child=1) as pool:
        for stage in (python_sources, derived_files):
            yield from pool.submit(update, stage, write=write).result()


def main() -> None:
    parser = argparse.ArgumentParser(description="Write every generated file.")
    parser.add_argument("--check", action="store_true", help="write nothing, and fail if a file is out of date")
    check = parser.parse_args().check
    stale = [path.relative_to(ROOT) for path in update_all(write=not check)]
    if check and stale:
        sys.exit("\n".join(f"{path} is out of date, or a generated part of it was edited; run `make generate`" for path in stale))
    for path in stale:
        print(f"wrote {path}")


if __name__ == "__main__":
    main()

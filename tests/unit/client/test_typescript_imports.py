"""The TypeScript SDK's modules can be read in order, because none imports itself through others."""

import re
from graphlib import TopologicalSorter
from pathlib import Path

SOURCE = Path(__file__).resolve().parents[3] / "sdk/typescript/src"


def imports_of(module):
    names = re.findall(r'(?:from |import )"(\..*)\.js"', module.read_text(encoding="utf-8"))
    return {(module.parent / f"{name}.ts").resolve() for name in names}


def test_there_is_no_import_cycle_even_among_types():
    imports = {module: imports_of(module) for module in SOURCE.rglob("*.ts")}
    assert SOURCE / "fan-out.ts" in imports[SOURCE / "jobs.ts"]
    TopologicalSorter(imports).prepare()  # Its CycleError names the modules.

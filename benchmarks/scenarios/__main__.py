"""List the scenarios, each with the summary from its docstring."""

import ast

from benchmarks.scenarios import scripts

print("usage: python -m benchmarks.scenarios.NAME [--help]\n")
for script in scripts():
    first_line = (ast.get_docstring(ast.parse(script.read_text(encoding="utf-8"))) or "").partition("\n")[0]
    print(f"  {script.stem:<21} {first_line.partition(': `')[0].removesuffix('.')}")

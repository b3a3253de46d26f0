"""Long runs on whole nodes. Start one with `python -m benchmarks.scenarios.NAME`.

Keep a scenario only while it backs a figure in the manual, a test, or a before-and-after comparison of a hot path. Each needs a row in
`tests/integration/benchmarks/test_scenarios.py`, which runs it at a tiny size.
"""

from pathlib import Path


def scripts() -> list[Path]:
    return sorted(Path(__file__).parent.glob("[a-z]*.py"))

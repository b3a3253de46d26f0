import pytest

from tests.harness.pages import ROOT, blocks_of, requiring_awaits
from wheelsched.testing import SyncTestNode


@pytest.fixture
def node():
    with SyncTestNode(start="2027-03-01T12:00:00Z", settings={"cluster": {"group_count": 1}}) as node:
        yield node


@pytest.fixture
def recipe(tmp_path, monkeypatch):
    """Return a function that runs the block of a guide in which a function is defined, and returns the block's names."""
    monkeypatch.chdir(tmp_path)

    def load(guide, function, module=None):
        (block,) = (block for block in blocks_of(ROOT / f"docs/{guide}.md") if f"def {function}(" in block.text)
        exec(compile(block.text, block.place, "exec"), names := {"__name__": module or guide.rpartition("/")[2]})
        return names

    with requiring_awaits(tmp_path):
        yield load

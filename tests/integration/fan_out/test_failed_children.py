"""A parent runs only if its children have succeeded, unless it has `when: "ended"`."""

import pytest

from wheelsched.client import JobFailed
from wheelsched.worker import App


async def fan_out(api, **fields):
    """Return a closed parent with a child that has succeeded, and one that is queued."""
    parent = await api.parent(**{"when": None} | fields)
    _, last = await api.children(parent, 2)
    await api.close(parent)
    await api.run("children")
    return parent, last


@pytest.mark.parametrize("end", ["dead", "cancelled"])
@pytest.mark.parametrize(("fields", "status"), [({}, "DEAD"), ({"when": "succeeded"}, "DEAD"), ({"when": "ended"}, "QUEUED")])
async def test_a_child_that_does_not_succeed_stops_its_parent(api, end, fields, status):
    parent, child = await fan_out(api, **fields)
    await (api.run("children", "fatal_failure") if end == "dead" else api.cancel(child))
    await api.node.advance(s=0)
    assert await api.status(parent) == status


async def test_a_dead_parent_is_redriven_after_its_children(api):
    parent, child = await fan_out(api)
    await api.run("children", "fatal_failure")
    await api.node.advance(s=0)
    error = (await api.get(parent))["last_error"]
    assert error["code"] == "children_failed" and error["message"].startswith("1 of 2 children did not succeed (1 DEAD)")
    assert [await api.outcome("POST", f"/v1/jobs/{job}:redrive") for job in (child, parent)] == ["QUEUED", "SCHEDULED"]
    await api.run("children")
    assert (await api.run("parents"))["children"]["succeeded"] == 2


async def test_nested_parents_die_one_after_another(api):
    parents = [await api.parent(when=None)]
    for _ in range(5):
        parents.append(await api.parent(parent=parents[-1], when=None))
    await api.cancel(await api.child(parents[-1]))
    for parent in parents:
        await api.close(parent)
    await api.node.advance(s=1)
    assert {await api.status(parent) for parent in parents} == {"DEAD"}


async def test_when_needs_a_parent(api):
    assert await api.outcome("POST", "/v1/jobs", {"queue": "q", "when": "ended"}) == "invalid-request"


@pytest.mark.blocking_allowed
def test_eager_mode_follows_the_same_rule():
    app = App()
    report, failing = app.function(name="report")(lambda: "ran"), app.function(name="child")(lambda: (each for each in ()))
    with app.running_eagerly():
        for when in ("ended", None):
            with report.options(when=when).fan_out_blocking() as parent:
                parent.add(failing.new())
            if when:
                assert report.wait_blocking(parent.job) == "ran"
        with pytest.raises(JobFailed, match="children did not succeed"):
            report.wait_blocking(parent.job)

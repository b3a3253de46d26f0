"""The drill plays only the actions that were named, and that the cluster's data format allows."""

from tests.drill.actions import kill_a_node
from tests.drill.option_actions import change_due_jobs
from tests.drill.run import choose_lanes


def test_an_action_is_omitted_on_a_format_that_lacks_its_rule():
    names = ["kill_a_node", "change_due_jobs"]
    assert choose_lanes(names, 7) == {"nodes": [kill_a_node]}
    assert choose_lanes(names, 8) == {"nodes": [kill_a_node], "options": [change_due_jobs]}

"""What `wheelsched check` says about each kind of problem while the node that knows of it is down, just restarted or replaced."""

import pytest
from msgspec.structs import replace

from wheelsched.cli.check import news
from wheelsched.cli.check.clearing import hold_unproven
from wheelsched.cli.check.findings import CheckFindings, MemberSummary, ProblemKey
from wheelsched.core.problem_kind import REDISCOVERY_MS, ProblemList
from wheelsched.core.problems import PROBLEMS

DAY_MS = 86_400_000
CODES = [*(code for code, kind in PROBLEMS.items() if ProblemList.WARNINGS in kind.lists), "of-a-later-release"]
WARNINGS = [ProblemKey("risks", code, subject="n1") for code in CODES if code not in ("node-down", "no-leader", "data-ahead")]
IN_MEMORY = [ProblemKey("acme/", "undecodable"), ProblemKey("targets of acme", "callback-failing"), ProblemKey("overview", "at-quota")]


def members(n1=DAY_MS, n2=DAY_MS, version=1, share_backup_times=True):
    return MemberSummary({"n1": n1, "n2": n2, "n3": DAY_MS}, version, share_backup_times)


class OpenProblem:
    """A problem that one check has reported, and that no later check finds."""

    def __init__(self, key, **found):
        self._key, self._state = key, news.CheckState(b"salt")
        self.clears(problems={key: "detail"}, listed_codes={key.code}, **found)

    def clears(self, now_ms=0, **found):
        found = CheckFindings(now_ms, sources={self._key.source}, **found)
        state, found = hold_unproven(news.record(self._state, found, ["mail"], DAY_MS), found)
        due, ledger = news.take_news(state.ledgers["mail"], found, DAY_MS)
        self._state = replace(state, ledgers={"mail": ledger})
        return self._key in due.cleared


@pytest.mark.parametrize("key", WARNINGS + IN_MEMORY, ids=lambda key: key.code)
def test_a_problem_clears_only_when_its_node_has_had_time_to_find_it_again(key):
    problem = OpenProblem(key)
    assert [problem.clears(members=members(n1=uptime_ms)) for uptime_ms in (None, REDISCOVERY_MS - 1, DAY_MS)] == [False, False, True]


def test_nothing_clears_while_a_group_has_no_leader_or_no_node_is_available():
    for code in PROBLEMS:
        problem = OpenProblem(ProblemKey("overview", code))
        assert not problem.clears(members=members(), listed_codes={"no-leader"}), code
        assert not problem.clears(members=members(), problems={ProblemKey("check", "unavailable"): ""}), code
        assert problem.clears(members=members()), code


@pytest.mark.parametrize(
    ("key", "clears"),
    [
        (ProblemKey("risks", "certificate-expires", subject="n1 tls.pem"), True),
        (ProblemKey("risks", "disk-low", subject="removed-node"), True),
        (ProblemKey("risks", "node-down", subject="n1"), True),
        (ProblemKey("acme/", "no-worker"), True),
        (ProblemKey("risks", "node-down", subject="n2"), False),
        (ProblemKey("risks", "link-broken", subject="n1 n2"), False),
        (ProblemKey("risks", "group-stalled", subject="n1"), False),
        (ProblemKey("sinks of acme", "sink-behind"), False),
    ],
)
def test_a_missing_node_holds_only_the_problems_that_it_could_know_of(key, clears):
    assert OpenProblem(key).clears(members=members(n2=None), listed_codes={"node-down"}) == clears


def test_a_backlog_does_not_clear_while_a_restarted_node_loads_it():
    problem = OpenProblem(ProblemKey("acme/", "no-worker", "acme", "shop"))
    assert not problem.clears(members=members(n1=0), unmeasured_queues={("acme", "shop")})
    assert problem.clears(members=members(n1=0))


def test_an_incomplete_overview_clears_no_problem_of_a_tenant():
    assert not OpenProblem(ProblemKey("overview", "at-quota", "acme")).clears(members=members(), listed_codes={"incomplete"})


def test_the_archive_does_not_clear_before_its_hourly_attempt_or_while_another_node_reports_it():
    problem = OpenProblem(ProblemKey("risks", "archive-behind", subject="n1"))
    assert not problem.clears(members=members(n1=3_600_000))
    assert not problem.clears(members=members(), listed_codes={"archive-behind"})


@pytest.mark.parametrize(("code", "needed_ms"), [("group-stalled", REDISCOVERY_MS), ("archive-behind", 3_600_000 + REDISCOVERY_MS)])
def test_the_others_get_time_to_find_a_problem_of_the_cluster_whose_node_was_removed(code, needed_ms):
    problem = OpenProblem(ProblemKey("risks", code, subject="removed-node"))
    assert [problem.clears(now_ms, members=members()) for now_ms in (0, needed_ms - 1, needed_ms)] == [False, False, True]


@pytest.mark.parametrize(("is_shared", "version", "clears"), [(False, 1, True), (False, 2, False), (True, 2, True)])
def test_an_old_backup_does_not_clear_if_the_only_node_that_knew_may_have_been_replaced(is_shared, version, clears):
    problem = OpenProblem(ProblemKey("risks", "backup-old", subject="n1"), members=members(share_backup_times=is_shared))
    assert problem.clears(members=members(version=version)) == clears


def test_a_token_that_cannot_list_the_nodes_waits_until_the_problem_has_stayed_away():
    problem = OpenProblem(ProblemKey("overview", "backup-behind"))
    assert not problem.clears(0)
    assert not problem.clears(REDISCOVERY_MS, listed_codes={"node-down"})
    assert [problem.clears(count * REDISCOVERY_MS) for count in (2, 3)] == [False, True]

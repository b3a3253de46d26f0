"""Pulses renew exactly the leases that their heartbeats would, and an idle node wakes only for them."""

from collections import Counter

import pytest

from tests.harness.logs import quiet_logs
from tests.harness.replica_cluster import GROUP, ReplicaCluster, a_create
from tests.sim import mutants, stale_pulses
from wheelsched.core.errors import OutcomeUnknown
from wheelsched.model.keys import META_GROUP
from wheelsched.raft import AppendResponse, HeartbeatResponse, Pulse, PulseResponse, Raft
from wheelsched.runtime.naps import GRID_MS, PHASE_MS

pytestmark = [pytest.mark.virtual_time, pytest.mark.slow]


@pytest.fixture(autouse=True)
def _quiet():
    quiet_logs()


def record(cluster, monkeypatch):
    """Return a list that gets each message with its sender's wall time."""
    sent, send = [], cluster.network.send

    def recorded(sender, to, messages):
        sent.extend((cluster.nodes[sender].machine_clock.wall_ms(), message) for _, message in messages)
        send(sender, to, messages)

    monkeypatch.setattr(cluster.network, "send", recorded)
    return sent


def deliver(node, message):
    node.replicas.on_messages(message.sender, [(message.group, message)])


@pytest.mark.parametrize("seed", range(1, 5))
def test_stale_responses_keep_no_lease(seed):
    stale_pulses.run_seed(seed)


@pytest.mark.parametrize("name", ["lease counted from a pulse's response", "stale response confirms the newest pulse"])
def test_a_lease_from_a_stale_pulse_is_caught(name):
    (bug,) = [bug for bug in mutants.BUGS if bug.name == name]
    assert mutants.hunt(bug).reason == "one_live_lease"


@pytest.mark.parametrize(("silent_count", "leads"), [(2, True), (3, False)])
async def test_a_lease_needs_a_majority_of_the_voters_and_a_learner_does_not_count(silent_count, leads):
    async with ReplicaCluster(6, voters=5) as cluster:
        leader, replicas = cluster.leader, cluster.replicas
        await cluster.until(replicas.add_learner(GROUP, 6).done)
        await cluster.advance(500)
        assert replicas.status(GROUP).peers[6].is_heard
        cluster.network.cut_all((other.node_id, leader.node_id) for other in cluster.others(leader)[:silent_count])
        await cluster.advance(replicas.settings.lease_ms + 1)
        assert replicas.leads(GROUP) == leads


async def test_a_sole_voter_keeps_its_lease_when_a_learner_becomes_a_voter():
    async with ReplicaCluster(2, voters=1) as cluster:
        await cluster.until(cluster.replicas.add_learner(GROUP, 2).done)
        await cluster.advance(500)
        cluster.isolate(cluster.nodes[2])
        await cluster.advance(2_000)
        replica = cluster.leader.member(GROUP)
        assert replica.lease_until_ms > cluster.leader.machine_clock.mono_ms() and not replica.pulses


async def test_a_response_from_an_earlier_term_renews_nothing():
    async with ReplicaCluster(3) as cluster:
        leader, replicas = cluster.leader, cluster.replicas
        cluster.isolate(leader)
        await cluster.advance(250)
        replica, other = leader.member(GROUP), cluster.others(leader)[0].node_id
        until_ms, number = replica.lease_until_ms, replica.pulses[-1][0]
        for term, is_renewed in ((replicas.term_of(GROUP) - 1, False), (replicas.term_of(GROUP), True)):
            deliver(leader, PulseResponse(META_GROUP, other, leader.node_id, 0, [(77, term, number), (GROUP, term, number)]))
            await cluster.advance(1)
            assert (replica.lease_until_ms > until_ms) == is_renewed


@pytest.mark.parametrize(("terms_ahead", "response"), [(-1, AppendResponse), (1, HeartbeatResponse)])
async def test_a_pulse_of_another_term_is_stepped_as_a_heartbeat(terms_ahead, response, monkeypatch):
    async with ReplicaCluster(3) as cluster:
        leader = cluster.leader
        follower, term = cluster.others(leader)[0], cluster.replicas.term_of(GROUP)
        cluster.isolate(follower)
        await cluster.advance(5)
        sent = record(cluster, monkeypatch)
        deliver(follower, Pulse(META_GROUP, leader.node_id, follower.node_id, 0, [(77, 1, 0, 1), (GROUP, term + terms_ahead, 0, 1)]))
        await cluster.advance(5)
        own = [(type(each), each.term) for _, each in sent if each.sender == follower.node_id and type(each) is not Pulse]
        assert own == [(response, term + max(terms_ahead, 0))]


@pytest.mark.parametrize("after_ms", [10, 45, 55, 95])
async def test_a_tick_that_was_slept_through_does_not_shorten_a_promise(after_ms):
    async with ReplicaCluster(3) as cluster:
        leader, settings = cluster.leader, cluster.replicas.settings
        follower = cluster.others(leader)[0]
        await cluster.advance((PHASE_MS - follower.machine_clock.wall_ms()) % GRID_MS + after_ms)
        assert follower.replicas._unseen_tick_ms is not None
        cluster.isolate(follower)
        raft = follower.member(GROUP).raft
        deliver(follower, Pulse(META_GROUP, leader.node_id, follower.node_id, 0, [(GROUP, raft.term, 0, 1)]))
        await cluster.advance(settings.election_ms - settings.tick_ms)
        assert raft._keeps_promise()
        await cluster.advance(settings.tick_ms + 1)
        assert not raft._keeps_promise()


async def test_idle_nodes_wake_only_at_the_shared_instants_even_after_a_restart_or_a_step_of_the_clock(monkeypatch):
    async with ReplicaCluster(3) as cluster:
        leader = cluster.leader
        restarted = cluster.others(leader)[0]
        await restarted.crash(1.0)
        await cluster.advance(37)
        await cluster.restart()
        leader.machine_clock.stepped_ms += 5_013
        await cluster.advance(3_000)
        sent, wake_ms = record(cluster, monkeypatch), []
        monkeypatch.setattr(restarted.replicas, "_check_disk_speed", lambda: wake_ms.append(restarted.machine_clock.wall_ms()))
        await cluster.advance(1_000)
        assert {type(message) for _, message in sent} == {Pulse, PulseResponse} and len(wake_ms) == 10
        pulse_ms = [wall_ms for wall_ms, message in sent if type(message) is Pulse]
        assert all(abs(wall_ms % GRID_MS - PHASE_MS) <= 2 for wall_ms in (*pulse_ms, *wake_ms))


async def test_five_voters_keep_their_own_instants_so_that_they_split_no_votes(monkeypatch):
    async with ReplicaCluster(5) as cluster:
        sent, leader = record(cluster, monkeypatch), cluster.leader
        await cluster.advance(100)
        leader.machine_clock.stepped_ms += 30
        await cluster.advance(3_000)
        pulse_ms = [wall_ms for wall_ms, message in sent if type(message) is Pulse and message.sender == leader.node_id]
        assert (pulse_ms[-1] - pulse_ms[0]) % GRID_MS == 30


async def test_an_idle_group_is_asked_for_work_once_a_second_and_a_lapse_is_still_reported_at_the_next_tick(monkeypatch):
    async with ReplicaCluster(3) as cluster:
        leader, settings = cluster.leader, cluster.replicas.settings
        await cluster.advance(1_000)
        asked, take_ready = Counter(), Raft.take_ready
        monkeypatch.setattr(Raft, "take_ready", lambda raft: asked.update([raft]) or take_ready(raft))
        await cluster.advance(2_000)
        assert [asked[node.member(GROUP).raft] for node in cluster.nodes.values()] == [2, 2, 2]
        cluster.isolate(leader)
        await cluster.advance(5)
        replica = leader.member(GROUP)
        await cluster.advance(replica.lease_until_ms - leader.machine_clock.mono_ms() + settings.tick_ms)
        assert replica.grace_until_ms


async def test_a_resting_node_answers_a_pulse_at_once_and_reports_at_once_that_it_was_deposed(monkeypatch):
    async with ReplicaCluster(3) as cluster:
        leader, replicas = cluster.leader, cluster.replicas
        await cluster.advance((PHASE_MS - leader.machine_clock.wall_ms()) % GRID_MS + 1_020)
        follower, term, sent = cluster.others(leader)[0], replicas.term_of(GROUP), record(cluster, monkeypatch)
        deliver(follower, Pulse(META_GROUP, leader.node_id, follower.node_id, 0, [(GROUP, term, 0, 7)]))
        assert [message.responses for _, message in sent] == [[(GROUP, term, 7)]]
        deliver(leader, Pulse(META_GROUP, follower.node_id, leader.node_id, 0, [(GROUP, term + 1, 0, 1)]))
        assert not leader.member(GROUP).leading


@pytest.mark.parametrize("seed", [1, 2, 3])
async def test_a_write_on_a_leader_that_was_cut_off_fails_two_election_timeouts_after_it_steps_down(seed):
    async with ReplicaCluster(3, seed=seed) as cluster:
        leader, replicas = cluster.leader, cluster.replicas
        cluster.isolate(leader)
        batch = replicas.propose(GROUP, a_create(1))
        await cluster.until(lambda: leader.member(GROUP).raft.leadership is None)
        await cluster.advance(2 * replicas.settings.election_ms + 2 * replicas.settings.tick_ms)
        assert isinstance(batch.future.exception(), OutcomeUnknown)

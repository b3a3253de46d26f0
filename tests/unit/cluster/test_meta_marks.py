"""Which marks of the meta group's progress let a node act on its settings."""

from types import SimpleNamespace

from wheelsched.cluster.routing.meta_gate import MetaGate, MetaMark


def test_a_mark_from_before_a_restart_does_not_open_the_gate():
    follower = SimpleNamespace(leads=lambda _group: False, applied_index=lambda _group: 7)
    gate = MetaGate(follower, SimpleNamespace(mono_ms=lambda: 60_000), lambda _is_open: None)
    gate.on_mark(MetaMark(7, age_ms=1), asked_at_ms=60_000)  # A token may have been revoked since, while the node was down.
    assert not gate.is_open()
    gate.on_mark(MetaMark(7), asked_at_ms=60_000)
    assert gate.is_open()

"""A group's voters and learners, and the changes from one configuration to the next (thesis 4; joint consensus in 4.3).

A change of more than one voter goes through a joint configuration, in which a majority of both the old and the new voters must agree.
Learners receive the log but do not count towards any quorum. A voter that is demoted in a joint configuration remains one of the old voters
until that ends, so it waits in `learners_next`.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from enum import IntEnum, StrEnum

import msgspec


class ConfChangeRefused(Exception):
    """Raised if a change is not valid for the configuration.

    `code` is one of not_joint, already_joint, in_joint, empty_config, no_voters and too_many_voter_changes.
    """

    def __init__(self, code: str) -> None:
        super().__init__(code)
        self.code = code


class MemberChangeKind(StrEnum):
    """What a membership change does to one node."""

    ADD_VOTER = "add_voter"
    ADD_LEARNER = "add_learner"
    REMOVE = "remove"


class ConfChangeMode(StrEnum):
    """Whether a membership change is proposed as a single step or through joint consensus.

    `AUTO`: a single step if one node changes, and otherwise as `JOINT_AUTO`.
    `JOINT_AUTO`: enter a joint configuration, which the leader then leaves automatically.
    `JOINT_MANUAL`: enter a joint configuration, and stay in it until the caller proposes to leave.
    """

    AUTO = "auto"
    JOINT_AUTO = "joint_auto"
    JOINT_MANUAL = "joint_manual"


class ConfChangePhase(IntEnum):
    """Whether a membership change takes effect directly, enters a joint configuration or leaves one."""

    SIMPLE = 0
    ENTER_JOINT_AUTO = 1
    ENTER_JOINT_MANUAL = 2
    LEAVE_JOINT = 3


class MemberChange(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The addition, promotion, demotion or removal of one node."""

    kind: MemberChangeKind
    node_id: int


class ConfChange(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The payload of a configuration entry. Its changes are applied in order."""

    step: ConfChangePhase
    changes: tuple[MemberChange, ...] = ()


class Configuration(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The members of a group, as sorted tuples of node ids. `outgoing` holds the old voters of a joint configuration, if any."""

    voters: tuple[int, ...] = ()
    outgoing: tuple[int, ...] = ()
    learners: tuple[int, ...] = ()
    learners_next: tuple[int, ...] = ()
    auto_leave: bool = False

    @property
    def is_joint(self) -> bool:
        return bool(self.outgoing)

    def is_voter(self, node_id: int) -> bool:
        """Return whether the node is a voter, counting the old voters of a joint configuration."""
        return node_id in self.voters or node_id in self.outgoing

    def all_voters(self) -> tuple[int, ...]:
        """Return the current and outgoing voters in id order."""
        return _ids(self.voters, self.outgoing) if self.outgoing else self.voters

    def members(self) -> tuple[int, ...]:
        """Return all voters and learners in id order. These are the nodes that the leader replicates to."""
        return _ids(self.voters, self.outgoing, self.learners, self.learners_next)

    def apply(self, change: ConfChange) -> Configuration:
        """Return the configuration after the change, or raise `ConfChangeRefused` if the change is not valid."""
        match change.step:
            case ConfChangePhase.SIMPLE:
                return simple(self, change.changes)
            case ConfChangePhase.ENTER_JOINT_AUTO | ConfChangePhase.ENTER_JOINT_MANUAL:
                return enter_joint(self, change.changes, auto_leave=change.step is ConfChangePhase.ENTER_JOINT_AUTO)
            case ConfChangePhase.LEAVE_JOINT:
                return leave_joint(self)

    def encode(self) -> bytes:
        return msgspec.msgpack.encode(self)


LEAVE_JOINT = ConfChange(ConfChangePhase.LEAVE_JOINT)

_CONFIGURATION = msgspec.msgpack.Decoder(Configuration)
_CHANGE = msgspec.msgpack.Decoder(ConfChange)


def decode_configuration(data: bytes) -> Configuration:
    return _CONFIGURATION.decode(data)


def encode_change(change: ConfChange) -> bytes:
    return msgspec.msgpack.encode(change)


def decode_change(payload: bytes) -> ConfChange:
    """Decode the payload of a configuration entry."""
    return _CHANGE.decode(payload)


def make_configuration(
    voters: Iterable[int] = (),
    *,
    outgoing: Iterable[int] = (),
    learners: Iterable[int] = (),
    learners_next: Iterable[int] = (),
    auto_leave: bool = False,
) -> Configuration:
    """Build a configuration from node ids in any order."""
    return Configuration(_ids(voters), _ids(outgoing), _ids(learners), _ids(learners_next), auto_leave)


def plan(configuration: Configuration, changes: Sequence[MemberChange], mode: ConfChangeMode) -> ConfChange:
    """Build the `ConfChange` to propose for `changes`, or raise `ConfChangeRefused` if they are not valid for `configuration`.

    An empty `changes` is a request to leave the joint configuration.
    """
    if not changes:
        change = LEAVE_JOINT
    elif mode is ConfChangeMode.AUTO and len(changes) == 1:
        change = ConfChange(ConfChangePhase.SIMPLE, tuple(changes))
    else:
        step = ConfChangePhase.ENTER_JOINT_MANUAL if mode is ConfChangeMode.JOINT_MANUAL else ConfChangePhase.ENTER_JOINT_AUTO
        change = ConfChange(step, tuple(changes))
    configuration.apply(change)
    return change


def simple(configuration: Configuration, changes: Sequence[MemberChange]) -> Configuration:
    """Return the configuration after a single-step membership change, one that does not use joint consensus (thesis 4.1).

    Any number of learners may change, but at most one voter, so that old and new majorities overlap. Otherwise raise `ConfChangeRefused`.
    """
    if configuration.is_joint:
        raise ConfChangeRefused("in_joint")
    after = _change(configuration, changes)
    if len(set(configuration.voters) ^ set(after.voters)) > 1:
        raise ConfChangeRefused("too_many_voter_changes")
    return after


def enter_joint(configuration: Configuration, changes: Sequence[MemberChange], *, auto_leave: bool) -> Configuration:
    """Return the joint configuration that needs majorities of both the current voters and those after the changes (thesis 4.3)."""
    if configuration.is_joint:
        raise ConfChangeRefused("already_joint")
    if not configuration.voters:
        raise ConfChangeRefused("empty_config")
    joint = msgspec.structs.replace(configuration, outgoing=configuration.voters, auto_leave=auto_leave)
    return _change(joint, changes)


def leave_joint(configuration: Configuration) -> Configuration:
    """Return the configuration with only the new voters. Voters that were demoted become learners now."""
    if not configuration.is_joint:
        raise ConfChangeRefused("not_joint")
    return Configuration(configuration.voters, (), _ids(configuration.learners, configuration.learners_next))


def _change(configuration: Configuration, changes: Sequence[MemberChange]) -> Configuration:
    voters, learners = set(configuration.voters), set(configuration.learners)
    learners_next, outgoing = set(configuration.learners_next), configuration.outgoing
    for change in changes:
        node_id = change.node_id
        is_learner = node_id in learners or node_id in learners_next
        if change.kind is MemberChangeKind.ADD_LEARNER and is_learner:
            continue
        for group in (voters, learners, learners_next):
            group.discard(node_id)
        if change.kind is MemberChangeKind.ADD_VOTER:
            voters.add(node_id)
        elif change.kind is MemberChangeKind.ADD_LEARNER:
            (learners_next if node_id in outgoing else learners).add(node_id)
    if not voters:
        raise ConfChangeRefused("no_voters")
    return Configuration(_ids(voters), outgoing, _ids(learners), _ids(learners_next), configuration.auto_leave)


def _ids(*groups: Iterable[int]) -> tuple[int, ...]:
    return tuple(sorted({node_id for group in groups for node_id in group}))

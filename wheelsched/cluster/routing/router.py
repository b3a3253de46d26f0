"""Who leads which group, and the ways there: to the leader of one group, to all leaders, and commands to whoever leads.

A call goes to the node that leads its group, wherever it came in. What was refused before it was in a log is sent on, to whoever leads now,
for as long as an election takes; what has an unknown outcome is repeated only where that does no harm. A node that is alone leads
everything, and is asked in the same way.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from contextlib import suppress
from contextvars import ContextVar
from itertools import islice
from operator import itemgetter
from typing import Any, Final, TypeVar

import msgspec

from wheelsched.cluster.replication import MultiRaft, propose_each
from wheelsched.cluster.replication.proposals import command_bytes
from wheelsched.cluster.routing.reachability import SILENT_AFTER_S, LeaderGossip, Reachability
from wheelsched.cluster.routing.rpc import Rpc, encode
from wheelsched.core.clock import Clock
from wheelsched.core.errors import BY_CODE, NotFound, NotLeader, OutcomeUnknown, Unavailable, WheelschedError
from wheelsched.model.command_traits import NEW_WORK, is_safe_to_repeat
from wheelsched.model.commands import AnyCommand, Backfill, Discard, PutSchedule, Reply, StartRun
from wheelsched.model.keys import META_GROUP

Result = TypeVar("Result")

# An election takes a second or less, and so does finding out who won: a call waits for that before it is answered 503.
PATIENCE_S: Final = 4.0
LOOK_AGAIN_S: Final = 0.02
DEFERRED_BATCH_MAX: Final = 500
# Commands in one call to another node: half of what a frame holds.
FORWARD_BYTES_MAX: Final = 4 * 1024 * 1024
# The longest a call to another node may take.
CALL_MS: Final = 10_000
# Who leads what is told to all nodes when it changes, and again each second: those without a replica of a group learn it only so.
GOSSIP_S: Final = 1.0
# A leader that has missed its gossip and has been replaced will not answer: calls to it end without waiting for the connection to fail.
REPLACED_AFTER_S: Final = 1.25 * GOSSIP_S
WATCH_S: Final = 0.25
# A follower hears of what was committed with the next heartbeat.
CATCH_UP_MS: Final = 2_000

# Beside the codes of core/errors.py: the command is to be sent to another node.
NOT_LEADER: Final = "not-leader"

# Called whenever the current request has to wait for a leader, so that it can give up what others are waiting for.
ON_WAIT_FOR_LEADER: Final[ContextVar[Callable[[], None] | None]] = ContextVar("on_wait_for_leader", default=None)

Request = Callable[[int, str, bytes, int], Awaitable[bytes]]
RpcHandler = Callable[[int, str, bytes], Awaitable[bytes]]


class CommandResult(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """What became of one command: its reply, or the error in its place."""

    reply: Reply | None
    code: str = ""
    detail: str = ""


LEADS: Final[Rpc[None]] = Rpc("leads", tuple[LeaderGossip], None, is_safe=True)
META_INDEX: Final[Rpc[int]] = Rpc("meta_index", tuple[()], int, is_safe=True)
PROPOSE: Final[Rpc[list[CommandResult]]] = Rpc("propose", tuple[list[tuple[int, AnyCommand]]], list[CommandResult])


async def nobody(node: int, method: str, _body: bytes, _timeout_ms: int) -> bytes:
    """The `request` of a node that is alone."""
    raise AssertionError(f"cannot send {method} to node {node}: this is a single node")


class LeaderRouter:
    """`request(node, method, body, timeout_ms)` as of `peers.Transport`; `peers()`: ids of the other nodes; `led()`: groups led here."""

    def __init__(
        self,
        replicas: MultiRaft,
        clock: Clock,
        group_count: int,
        led: Callable[[], Sequence[int]],
        request: Request,
        peers: Callable[[], Sequence[int]],
    ) -> None:
        self._replicas = replicas
        self.group_count = group_count
        self._clock = clock
        self._request = request
        self.peers = peers
        self.own_id = replicas.node_id
        self.is_removed = False  # this node was removed, and nobody answers it
        self.reach = Reachability(replicas, group_count, led, peers)
        self._gossiped: dict[int, tuple[int, int | None]] = {}  # group -> (term, node); None once that node is silent or gives the group up
        self._pending_rpcs: dict[asyncio.Timeout, int] = {}  # calls that wait for a response, and the node that each went to
        self._local_handlers: dict[str, Callable[..., Awaitable[Any]]] = {}
        self._handlers: dict[str, RpcHandler] = {}
        self._deferred: dict[int, deque[AnyCommand]] = {}  # by group, proposed by a task for each
        self._deferred_wake = asyncio.Event()
        self._gossip_wake = asyncio.Event()
        self.serve(PROPOSE, self._propose_here)
        self.serve(META_INDEX, self._meta_index)

    # Who leads.

    def leader_of(self, group: int) -> int | None:
        """The id of the node that leads the group; None where none is known."""
        term, node = self._gossiped.get(group, (0, None))
        own_term, own = self._replicas.term_of(group), self._replicas.leader_of(group)
        # A node that left the group hears no leader, in whatever term: then it goes by what it was told.
        return own if own_term > term or (own_term == term and own is not None) else node

    def require(self, *groups: int) -> None:
        """Raise `NotLeader` unless this node may act for the groups at this instant."""
        for group in groups:
            if not self._replicas.leads(group):
                raise NotLeader(f"group {group} is led by another node", leader=self.leader_of(group))

    def on_leads(self, node: int, groups: Sequence[tuple[int, int]]) -> None:
        """Record that a node leads these groups and no others."""
        for group, (term, leader) in self._gossiped.items():
            if leader == node:
                self._gossiped[group] = (term, None)
        for group, term in groups:
            if term >= self._gossiped.get(group, (0, 0))[0]:
                self._gossiped[group] = (term, node)

    def _on_gossip(self, node: int, leads: LeaderGossip) -> None:
        now_s = _now_s()
        if self.reach.silent_s(node, now_s) >= SILENT_AFTER_S:
            self._gossip_wake.set()  # it has just started or come back, and is not ready until it hears from this node
        self.reach.on_gossip(node, leads, now_s)
        self.on_leads(node, leads.groups)

    def on_changed(self) -> None:
        """This node leads another group, or one less."""
        self._gossip_wake.set()

    async def run(self) -> None:
        """Tell the other nodes who leads, and propose what nobody waits for, until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._gossip(), name="gossip")
            tasks.create_task(self._watch_peers(), name="watch peers")
            tasks.create_task(self._propose_deferred(), name="proposals")

    async def _watch_peers(self) -> None:
        """Keep `reach` current, forget what silent nodes claimed to lead, and end the calls to leaders that were replaced."""
        while True:
            now_s = _now_s()
            self.reach.update(now_s)
            for node in self.reach.unreached:
                if self.reach.silent_s(node, now_s) >= SILENT_AFTER_S:
                    self.on_leads(node, ())
            replaced = {node for node in set(self._pending_rpcs.values()) if self._is_replaced(node, now_s)}
            for scope in [scope for scope, node in self._pending_rpcs.items() if node in replaced]:
                del self._pending_rpcs[scope]
                scope.reschedule(now_s)
            await asyncio.sleep(WATCH_S)

    def _is_replaced(self, node: int, now_s: float) -> bool:
        if self.reach.silent_s(node, now_s) < REPLACED_AFTER_S:
            return False
        groups = self.reach.groups_led_by(node)
        return bool(groups) and all(self.leader_of(group) not in (node, None) for group in groups)

    async def _gossip(self) -> None:
        """Each node is told by itself: when there is news, one that has died is still being told the last."""
        senders: dict[int, asyncio.Task[None]] = {}
        async with asyncio.TaskGroup() as tasks:
            while True:
                self._gossip_wake.clear()
                for node in self.peers():
                    if node not in senders or senders[node].done():
                        senders[node] = tasks.create_task(self._gossip_to(node), name=f"gossip to {node}")
                with suppress(TimeoutError):
                    async with asyncio.timeout(GOSSIP_S):
                        await self._gossip_wake.wait()

    async def _gossip_to(self, node: int) -> None:
        """What this node leads, and again what it leads by the time that this was answered."""
        sent: LeaderGossip | None = None
        while sent != (leads := self.reach.own_gossip()):
            sent = leads
            with suppress(WheelschedError):  # it is told again in a second
                await self._request(node, LEADS.name, LEADS.encode((leads,)), 1_000)
                self.reach.on_response(node, _now_s())

    # What is answered here.

    def serve(self, call: Rpc[Result], here: Callable[..., Awaitable[Result]]) -> None:
        """`here(*arguments)` answers a call, of this node and of others. Raises `NotLeader` for groups that are led elsewhere."""

        async def answer(_sender: int, _method: str, body: bytes) -> bytes:
            return encode(await here(*call.decode(body)))

        self._local_handlers[call.name] = here
        self._handlers[call.name] = answer

    def serve_raw(self, methods: Iterable[str], answer: RpcHandler) -> None:
        """`answer(sender, method, body)` takes these calls of other nodes."""
        self._handlers.update(dict.fromkeys(methods, answer))

    async def answer(self, sender: int, method: str, body: bytes) -> bytes:
        """A call of another node. Raises `WheelschedError`, for a method that is none too."""
        if method == LEADS.name:
            self._on_gossip(sender, *LEADS.decode(body))
            return encode(None)
        handler = self._handlers.get(method)
        if handler is None:
            # Also where its API is not open yet: whoever asks comes again.
            raise Unavailable(f"the node does not support {method}; it is still starting or runs another release", retry_after_s=1)
        return await handler(sender, method, body)

    # Questions.

    async def at_leader(
        self, group: int, here: Callable[[], Awaitable[Result]], there: Callable[[int], Awaitable[Result]], *, is_safe: bool
    ) -> Result:
        """What the leader of a group answers: `here()` if that is this node, else `there(node)`. `is_safe`: repeating it does no harm."""
        until_s, unknown = _now_s() + PATIENCE_S, None
        while True:
            leader = self.leader_of(group)
            try:
                if leader is None:
                    raise NotLeader(f"group {group} has no leader right now; retry in a second")
                if leader != self.own_id:
                    return await there(leader)
                self.require(group)
                return await here()
            except Unavailable as error:
                # What this node refuses for another reason would be refused again.
                if self._should_give_up(until_s) or (leader == self.own_id and not isinstance(error, NotLeader)):
                    # That nobody takes it now does not undo what somebody may have done before.
                    raise unknown or error from None
            except OutcomeUnknown as error:
                unknown = error
                if not is_safe or self._should_give_up(until_s):
                    raise
            await _wait_for_leader()

    async def ask(self, group: int, call: Rpc[Result], *arguments: Any) -> Result:
        """The same of a typed call."""
        return await self.at_leader(
            group,
            lambda: self._local_handlers[call.name](*arguments),
            lambda node: self.ask_node(node, call, *arguments),
            is_safe=call.is_safe,
        )

    def _should_give_up(self, until_s: float) -> bool:
        """Whether to ask no more."""
        return self.is_removed or _now_s() >= until_s

    async def ask_node(self, node: int, call: Rpc[Result], *arguments: Any, timeout_ms: int = CALL_MS) -> Result:
        if node == self.own_id:
            result: Result = await self._local_handlers[call.name](*arguments)
            return result
        return call.decode_result(await self.request(node, call.name, call.encode(arguments), timeout_ms))

    async def request(self, node: int, method: str, body: bytes, timeout_ms: int) -> bytes:
        """Return another node's raw response. Raise `OutcomeUnknown` early if that node goes silent and others take over its groups."""
        scope = asyncio.timeout(None)
        try:
            async with scope:
                self._pending_rpcs[scope] = node
                return await self._request(node, method, body, timeout_ms)
        except TimeoutError:
            if not scope.expired():
                raise
            raise OutcomeUnknown(
                f"the leader stopped responding during {method} and was replaced; retry with the same idempotency key"
            ) from None
        finally:
            self._pending_rpcs.pop(scope, None)

    async def ask_all(
        self, call: Rpc[Result], arguments: Callable[[list[int]], tuple[Any, ...]], *, also: Sequence[int] = ()
    ) -> list[Result]:
        """The answers of all nodes that lead groups with jobs, or one of `also`; `arguments(groups)` of each."""
        until_s = _now_s() + PATIENCE_S
        while True:
            by_leader: dict[int | None, list[int]] = {}
            for group in (*range(self.group_count), *also):
                by_leader.setdefault(self.leader_of(group), []).append(group)
            try:
                if None in by_leader:
                    raise Unavailable(f"{len(by_leader[None])} groups have no leader right now; retry in a second", retry_after_s=1)
                asked = [self.ask_node(node, call, *arguments(groups)) for node, groups in by_leader.items() if node is not None]
                return list(await asyncio.gather(*asked))
            except (Unavailable, OutcomeUnknown):
                if self._should_give_up(until_s):
                    raise
            await _wait_for_leader()

    async def ask_everyone(
        self, call: Rpc[Result], *arguments: Any, but: Collection[int | None] = (), timeout_ms: int = 1_000
    ) -> dict[int, Result]:
        """The answers of all nodes that give one soon, leading or not, by their ids; this node's first."""

        async def ask(node: int) -> list[tuple[int, Result]]:
            with suppress(WheelschedError):
                return [(node, await self.ask_node(node, call, *arguments, timeout_ms=timeout_ms))]
            return []

        asked = [ask(node) for node in (self.own_id, *self.peers()) if node not in but]
        return dict(answer for answers in await asyncio.gather(*asked) for answer in answers)

    async def ask_each(
        self, groups: Sequence[int], ask: Callable[[int | None, list[int]], Awaitable[Sequence[Result]]], is_open: Callable[[Result], bool]
    ) -> list[Result]:
        """The answers to many questions, each about a group: `ask(node, places)` puts those of one leader to it at once, and all leaders
        are asked at the same time. What is open after that is asked again, for as long as an election takes."""
        until_s = _now_s() + PATIENCE_S
        answers: dict[int, Result] = {}
        left = list(range(len(groups)))
        while left:
            leaders = {group: self.leader_of(group) for group in {groups[index] for index in left}}
            by_leader: dict[int | None, list[int]] = {}
            for index in left:
                by_leader.setdefault(leaders[groups[index]], []).append(index)
            asked = [ask(node, indexes) for node, indexes in by_leader.items()]
            results = await asyncio.gather(*asked) if len(asked) > 1 else [await asked[0]]  # one needs no task
            for indexes, result in zip(by_leader.values(), results, strict=True):
                answers.update(zip(indexes, result, strict=True))
            left = [index for index in left if is_open(answers[index])]
            if not left or self._should_give_up(until_s):
                break
            await _wait_for_leader()
        return [answers[index] for index in range(len(groups))]

    # Commands.

    async def propose(self, pairs: Sequence[tuple[int, AnyCommand]]) -> list[Reply]:
        """Replies in order. One command that came to nothing raises; among many it is a refusal, and the others stand."""
        replicas = self._replicas
        if replicas.groups_share_fate:
            # A caller that hangs up cancels its future alone: the commands are in the inbox.
            return await replicas.propose_many(pairs, urgent=_is_urgent(pairs)).future
        answers = await asyncio.shield(self._propose_all(pairs))
        if len(answers) == 1 and answers[0].reply is None:
            answer = _public_result(answers[0])
            raise BY_CODE.get(answer.code, WheelschedError)(answer.detail)
        return [answer.reply or _as_rejection(answer) for answer in answers]

    async def _propose_all(self, pairs: Sequence[tuple[int, AnyCommand]]) -> list[CommandResult]:
        maybe: set[int] = set()

        async def ask(node: int | None, indexes: list[int]) -> list[CommandResult]:
            answers = await self._propose_to(node, pairs, indexes)
            if maybe:
                answers = [
                    _UNKNOWN if index in maybe and _is_discard_not_found(pairs[index][1], answer) else answer
                    for index, answer in zip(indexes, answers, strict=True)
                ]
            if node != self.own_id:
                maybe.update(index for index, answer in zip(indexes, answers, strict=True) if answer is _MAYBE)
            return answers

        answers = await self.ask_each([group for group, _ in pairs], ask, lambda answer: answer.code == NOT_LEADER)
        if not maybe:
            return answers
        # That nobody leads now does not undo what somebody may have taken before.
        return [_UNKNOWN if index in maybe and answer.code == NOT_LEADER else answer for index, answer in enumerate(answers)]

    async def _propose_to(self, node: int | None, pairs: Sequence[tuple[int, AnyCommand]], indexes: Sequence[int]) -> list[CommandResult]:
        if node is None:
            return [_NO_LEADER] * len(indexes)
        if len(indexes) > 1 and node != self.own_id and sum(command_bytes(pairs[index][1]) for index in indexes) > FORWARD_BYTES_MAX:
            middle = len(indexes) // 2
            parts = await asyncio.gather(*(self._propose_to(node, pairs, part) for part in (indexes[:middle], indexes[middle:])))
            return parts[0] + parts[1]
        try:
            return await self.ask_node(node, PROPOSE, [pairs[index] for index in indexes])
        except Unavailable:  # nothing was sent, or nothing was taken
            return [_NO_LEADER] * len(indexes)
        except WheelschedError as error:
            if not all(is_safe_to_repeat(pairs[index][1]) for index in indexes):
                return [CommandResult(None, error.code, error.detail)] * len(indexes)
            return [_MAYBE] * len(indexes)

    async def _propose_here(self, pairs: list[tuple[int, AnyCommand]]) -> list[CommandResult]:
        results = await propose_each(self._replicas, pairs, urgent=_is_urgent(pairs))
        return [CommandResult(result) if isinstance(result, Reply) else _failed(result) for result in results]

    async def propose_led(self, group: int, command: AnyCommand) -> Reply:
        """To a group that is led here."""
        urgent = not isinstance(command, (PutSchedule, StartRun, Backfill))
        return (await asyncio.shield(self._replicas.propose(group, command, urgent=urgent).future))[0]

    def propose_later(self, group: int, command: AnyCommand) -> None:
        """A command that nobody waits for and that may be proposed twice: it is, until it is applied."""
        if self._replicas.groups_share_fate:
            self._replicas.propose_many(((group, command),), own=True)  # also where no more may wait for the disk
            return
        self._deferred.setdefault(group, deque()).append(command)
        self._deferred_wake.set()

    @property
    def has_waiting(self) -> bool:
        """Whether something of `propose_later` is yet to be applied."""
        return bool(self._deferred)

    async def _propose_deferred(self) -> None:
        """Each group's by itself: one that has no leader may have none for long."""
        proposing: dict[int, asyncio.Task[None]] = {}
        async with asyncio.TaskGroup() as tasks:
            while True:
                await self._deferred_wake.wait()
                self._deferred_wake.clear()
                for group in self._deferred:
                    if group not in proposing or proposing[group].done():
                        proposing[group] = tasks.create_task(self._propose_deferred_in_group(group), name=f"proposals of group {group}")

    async def _propose_deferred_in_group(self, group: int) -> None:
        waiting = self._deferred[group]
        while waiting:
            for answer in await self._propose_all([(group, command) for command in islice(waiting, DEFERRED_BATCH_MAX)]):
                command = waiting.popleft()
                if answer.code in AGAIN:
                    waiting.append(command)
        del self._deferred[group]

    # The meta group, whose rows every node has.

    async def propose_meta(self, command: AnyCommand) -> Reply:
        """What concerns the cluster as a whole."""
        return (await self.propose([(META_GROUP, command)]))[0]

    async def catch_up(self) -> None:
        """Return when the meta group's rows here hold all that was acknowledged before. Raises `Unavailable` where nobody can tell."""
        index = await self.ask(META_GROUP, META_INDEX)
        until_ms = self._clock.mono_ms() + CATCH_UP_MS
        while self._replicas.applied_index(META_GROUP) < index:
            if self._clock.mono_ms() >= until_ms:
                raise Unavailable("this node is behind the others; try another node, or retry shortly", retry_after_s=1)
            await asyncio.sleep(LOOK_AGAIN_S)

    async def _meta_index(self) -> int:
        await self._replicas.read_barrier(META_GROUP)
        return self._replicas.applied_index(META_GROUP)


# What came to nothing, or may have: it is asked again.
AGAIN: Final = frozenset({NOT_LEADER, Unavailable.code, OutcomeUnknown.code})
_UNKNOWN: Final = CommandResult(None, OutcomeUnknown.code, "no node responded in time; the request may still have taken effect")
# As `_NO_LEADER`, of what was sent before: to be proposed again, which does no harm.
_MAYBE: Final = CommandResult(None, NOT_LEADER, "not answered")
NO_LEADER: Final = "the job's group has no leader right now; retry in a second"
_NO_LEADER: Final = CommandResult(None, NOT_LEADER, NO_LEADER)
_command_of: Final = itemgetter(1)


async def _wait_for_leader() -> None:
    if (on_wait := ON_WAIT_FOR_LEADER.get()) is not None:
        on_wait()
    await asyncio.sleep(LOOK_AGAIN_S)


def _now_s() -> float:
    return asyncio.get_running_loop().time()


def _failed(error: Exception) -> CommandResult:
    if isinstance(error, NotLeader):
        return CommandResult(None, NOT_LEADER, error.detail)
    if isinstance(error, WheelschedError):
        return CommandResult(None, error.code, error.detail)
    raise error


def _public_result(answer: CommandResult) -> CommandResult:
    """As callers know it: there is no telling them who leads."""
    return CommandResult(None, Unavailable.code, answer.detail) if answer.code == NOT_LEADER else answer


def _as_rejection(answer: CommandResult) -> Reply:
    return Reply(_public_result(answer).code, answer.detail)


def _is_urgent(pairs: Sequence[tuple[int, AnyCommand]]) -> bool:
    """Whether it is taken beyond the bound for new work."""
    return NEW_WORK.isdisjoint(map(type, map(_command_of, pairs)))


def _is_discard_not_found(command: AnyCommand, answer: CommandResult) -> bool:
    """Of a discard that was sent before: it may be the reason itself why there is no such job."""
    return isinstance(command, Discard) and answer.reply is not None and answer.reply.refusal == NotFound.code

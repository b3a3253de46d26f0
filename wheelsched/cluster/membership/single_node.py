"""The cluster as an operator sees it where there is one node and no address at which others could reach it."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final, NoReturn

from wheelsched.cluster.membership.admin import ClusterView, GroupView, MemberView, ReplicaView
from wheelsched.cluster.membership.reports import Health
from wheelsched.cluster.membership.table import group_name
from wheelsched.cluster.replication.multi_raft import MultiRaft
from wheelsched.core.clock import Clock
from wheelsched.core.errors import InvalidRequest
from wheelsched.core.settings import Settings
from wheelsched.model.audit import NOBODY, Author
from wheelsched.model.formats import offered_format
from wheelsched.model.keys import META_GROUP

_REMEDY: Final = "this is a single node with no peer address; add it to cluster.nodes, restart it with its data, then add the other nodes"


class SingleNodeAdmin:
    """As `ClusterAdmin`: there is a view, and nothing to change."""

    def __init__(
        self, settings: Settings, replicas: MultiRaft, groups: Sequence[int], clock: Clock, *, release: str, health: Callable[[], Health]
    ) -> None:
        self._settings = settings
        self._replicas = replicas
        self._groups = groups
        self._clock = clock
        self._release = release
        self._health = health
        self._started_mono_ms = clock.mono_ms()

    async def view(self) -> ClusterView:
        name, http = self._settings.node.id, self._settings.http
        held = sum(group != META_GROUP for group in self._groups)
        member = MemberView(
            name,
            self._replicas.node_id,
            "active",
            f"{http.host}:{http.port}",
            "",
            leaves=False,
            is_gone=False,
            is_up=True,
            release=self._release,
            uptime_ms=self._clock.mono_ms() - self._started_mono_ms,
            leads=held,
            holds=held,
            clock_offset_ms=0,
            is_clock_off=False,
            health=self._health(),
            format_max=offered_format(self._settings),
        )
        return ClusterView(b"", 1, 1, (member,), tuple(self._group(group, name) for group in sorted(self._groups)))

    def _group(self, group: int, name: str) -> GroupView:
        status = self._replicas.status(group)
        replica = ReplicaView(name, "voter", "replicate", is_up=True, lag=0)
        return GroupView(
            group_name(group),
            name,
            name,
            status.term,
            status.commit,
            status.log_bytes,
            (replica,),
            None,
            None,
            self._replicas.group_state(group).format,
        )

    async def add(self, name: str, http: str, peer: str, *, author: Author = NOBODY) -> MemberView:
        self._refuse()

    async def replace(self, name: str, http: str, peer: str, *, author: Author = NOBODY) -> MemberView:
        self._refuse()

    async def drain(self, name: str, *, author: Author = NOBODY) -> MemberView:
        self._refuse()

    async def remove(self, name: str, *, force: bool = False, author: Author = NOBODY) -> MemberView:
        self._refuse()

    async def transfer(self, group: str, name: str) -> None:
        self._refuse()

    @staticmethod
    def _refuse() -> NoReturn:
        raise InvalidRequest(_REMEDY)

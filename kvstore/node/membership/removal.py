"""How a node finds out that it was removed from its cluster.

The log does not tell it: the leader stops sending to a member as soon as it appends the removal. So a node without a
leader queries its peers. If the leader has committed a configuration without this node, the node fences itself, and
every refusal names the cause. It keeps querying, because it may be added again.
"""

import asyncio
from typing import Final

from kvstore.node import peer_api
from kvstore.node.base.calls import CALL_ERRORS
from kvstore.node.base.context import NodeContext
from kvstore.node.peer_api import EMPTY, Empty, MembershipResponse, MembershipVerdict

_RESPONSE_S_MAX: Final = 1.0


class RemovalCheck:
    """Asks the leader whether this node is still a member, and answers that question on the leader."""

    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self._engine = context.engine
        context.calls.serve(peer_api.CHECK_MEMBERSHIP, self._serve_membership_call)

    async def check(self) -> None:
        """If this node has no leader, ask the peers whether it was removed, and stop or resume serving accordingly."""
        engine, fence = self._engine, self._context.fence
        if engine.configuration.index == 0 or (engine.leader is not None and not fence.removed):
            return  # it is still joining, or has a leader
        peers = [name for name in engine.configuration.names if name != engine.name]
        for verdict in await asyncio.gather(*map(self._ask_peer, peers)):
            # A deposed leader may have a configuration from before this node was added.
            if verdict is not None and verdict.configuration_index >= engine.configuration.index:
                fence.set_removed(not verdict.is_member)

    async def _ask_peer(self, peer: str) -> MembershipVerdict | None:
        deadline = self._context.deadline_in(_RESPONSE_S_MAX)
        try:
            response = await self._context.calls.call(peer, peer_api.CHECK_MEMBERSHIP, EMPTY, deadline)
        except CALL_ERRORS:  # releases before 0.7.0 do not know the call
            return None
        return response.verdict

    async def _serve_membership_call(self, peer: str, _request: Empty) -> MembershipResponse:
        """Only a leader whose configuration is committed gives a verdict."""
        configuration = self._engine.configuration
        if not self._engine.leads or configuration.index > self._engine.applied_index:
            return MembershipResponse(None)
        return MembershipResponse(MembershipVerdict(peer in configuration.names, configuration.index))

"""The service Lease."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing
from functools import partial
from typing import Final

from kvstore import limits
from kvstore.errors import LeaseNotFound
from kvstore.etcd.errors import LEASE_TTL_TOO_LARGE, EtcdError, unimplemented
from kvstore.etcd.proto.rpc_pb2 import (
    LeaseGrantRequest,
    LeaseGrantResponse,
    LeaseKeepAliveRequest,
    LeaseKeepAliveResponse,
    LeaseLeasesRequest,
    LeaseLeasesResponse,
    LeaseRevokeRequest,
    LeaseRevokeResponse,
    LeaseStatus,
    LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
)
from kvstore.etcd.records import LEASES_FROM, lease_of
from kvstore.etcd.service import Call, Service, retry_without_leader, unavailable_error
from kvstore.model import commands
from kvstore.node import queries
from kvstore.service import Store
from kvstore.util import slices
from kvstore.util.read_ahead import in_batches

# So few need no slices, in which they would queue behind other work.
_RENEWALS_AT_ONCE_MAX: Final = 128

_TTL_S_MIN: Final = 2
"""etcd raises a shorter TTL to this, with its default timing."""


class Leases(Service):
    """The Lease service. Ending a lease deletes its keys."""

    @retry_without_leader
    async def lease_grant(self, request: LeaseGrantRequest, call: Call) -> LeaseGrantResponse:
        """A new lease."""
        if request.ID:
            raise unimplemented("a lease with an id of the client's choice; leave it out, and the store gives one")
        ttl_s = max(request.TTL, _TTL_S_MIN)
        if ttl_s * 1000 > limits.LEASE_TTL_MS_MAX:
            raise EtcdError(*LEASE_TTL_TOO_LARGE)
        granted = await self.store(call).write(commands.grant(ttl_s * 1000), timeout_s=call.left_s)
        return LeaseGrantResponse(header=self.header(), ID=granted.result.revision + LEASES_FROM, TTL=ttl_s)

    @retry_without_leader
    async def lease_revoke(self, request: LeaseRevokeRequest, call: Call) -> LeaseRevokeResponse:
        """Ends a lease."""
        await self.store(call).write(commands.revoke(lease_of(request.ID)), timeout_s=call.left_s)
        return LeaseRevokeResponse(header=await self.caught_up(call))

    async def lease_keep_alive(
        self, requests: AsyncIterator[LeaseKeepAliveRequest], call: Call
    ) -> AsyncIterator[LeaseKeepAliveResponse]:
        """Renews each requested lease. An expired one gets a TTL of 0, which is not an error.

        A client renews all its leases on one stream. Those that wait share a round trip, or they could expire in line.
        """
        store = self.store(self.lasting(call))
        requested = (request.ID async for request in requests)
        async with aclosing(in_batches(requested, _RENEWALS_AT_ONCE_MAX)) as batches:
            async for ids in batches:
                self.check_authenticated(store)
                call.deadline = None

                # The header's revision must not be later than the renewal: the lease may end in between.
                header = self.header()
                ttls_ms = await self.retry_until_leader(call, partial(self._renew, store, ids, call))
                for lease_id, ttl_ms in zip(ids, ttls_ms, strict=True):
                    yield LeaseKeepAliveResponse(header=header, ID=lease_id, TTL=ttl_ms // 1000)

    async def _renew(self, store: Store, ids: list[int], call: Call) -> list[int]:
        """Renew the leases `ids`. Fail as soon as this node becomes unavailable.

        The client can then renew at another node. If the call waited for its deadline, a short lease would expire.
        """

        def give_up(_reason: str) -> None:
            if not timeout.expired():
                timeout.reschedule(0)

        try:
            async with asyncio.timeout(None) as timeout:
                with store.on_unavailable(give_up):
                    return await store.keep_alive([*map(lease_of, ids)], timeout_s=call.left_s)
        except TimeoutError:
            raise unavailable_error(call) from None

    @retry_without_leader
    async def lease_time_to_live(self, request: LeaseTimeToLiveRequest, call: Call) -> LeaseTimeToLiveResponse:
        """The remaining time of a lease, and its keys. An expired one has a TTL of -1, which is not an error."""
        try:
            lease = await self.store(call).lease(lease_of(request.ID), timeout_s=call.left_s)
        except LeaseNotFound:
            return LeaseTimeToLiveResponse(header=self.header(), ID=request.ID, TTL=-1)
        return LeaseTimeToLiveResponse(
            header=self.header(),
            ID=request.ID,
            TTL=lease.left_ms // 1000,
            grantedTTL=lease.ttl_ms // 1000,
            keys=lease.keys if request.keys else (),
        )

    @retry_without_leader
    async def lease_leases(self, request: LeaseLeasesRequest, call: Call) -> LeaseLeasesResponse:
        """All leases."""
        leases = await self.store(call).view(queries.leases(), timeout_s=call.left_s)
        response = LeaseLeasesResponse(header=self.header())
        async for part in slices.split(leases):
            response.leases.extend(LeaseStatus(ID=lease + LEASES_FROM) for lease in part)
        return response

"""Below feature level 7, a key's previous lease is revoked, but never one that still has a key."""

import asyncio

import pytest

from kvstore.errors import KvError, NoLeader
from kvstore.model import commands
from kvstore.model.results import OpResult
from kvstore.redis.transactions.before_level_7 import KeyLeases


class FakeBatcher:
    """Grants leases 1, 2, 3 up to `grants_max`, and records which are revoked."""

    def __init__(self, grants_max=100):
        self.granted = 0
        self.grants_max = grants_max
        self.revoked = []

    def with_auth_revision(self, level, op):
        return op

    async def wait_until_fresh(self, level):
        pass

    async def write(self, level, ops):
        return [self._execute(op) for op in ops]

    def _execute(self, op):
        if isinstance(op, commands.Revoke):
            self.revoked.append(op.lease)
        elif self.granted == self.grants_max:
            return NoLeader("no leader", outcome="unknown")
        else:
            self.granted += 1
        return OpResult(status=0, revision=self.granted, version=0)


async def test_previous_lease_is_revoked_unless_it_has_a_key():
    batcher = FakeBatcher()
    leases = KeyLeases(asyncio.get_running_loop(), batcher, has_keys=lambda lease: lease == 2)

    for _ in range(4):
        leases.attached(await leases.grant({b"k": 5_000}))
    await asyncio.sleep(0)
    assert batcher.revoked == [1, 3]


async def test_failed_grant_revokes_the_other_leases_and_reports_not_applied():
    batcher = FakeBatcher(grants_max=1)
    leases = KeyLeases(asyncio.get_running_loop(), batcher, has_keys=lambda _: False)
    with pytest.raises(KvError) as raised:
        await leases.grant({b"a": 5_000, b"b": 5_000})
    await asyncio.sleep(0)
    assert (raised.value.outcome, batcher.revoked) == ("not_applied", [1])

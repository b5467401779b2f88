"""A lease records its owner from feature level 9 on, and the owner can always revoke it."""

import asyncio

import pytest

from kvstore.errors import Forbidden
from kvstore.model import commands, features
from kvstore.model.auth import ALL_VERBS, CONSUME, ROLE_GRANT, USER_REVOKE
from kvstore.model.operations import required_level
from kvstore.service.store import Store
from kvstore.state.machine import Machine
from tests.support.servers.accounts import Accounts


@pytest.fixture
def accounts(request):
    accounts = Accounts(getattr(request, "param", features.LEVEL))
    for user in ("shop", "mail"):
        accounts.add_user(user, user, ["write", "delete", "lease"], user.encode())
    yield accounts
    accounts.gate.close()


async def write(accounts, user, op):
    store = Store(accounts.store, accounts.gate, accounts.gate.caller(f"Bearer {accounts.token(user)}", None))
    return (await store.write(op, timeout_s=60)).result


async def lease_with_keys_of_both(accounts):
    lease = (await write(accounts, "shop", commands.grant(60_000))).revision
    for user in ("shop", "mail"):
        await write(accounts, user, commands.put(user.encode(), b"", lease=lease))
    return lease


async def test_only_the_owner_revokes_a_lease_with_keys_of_others_also_after_a_snapshot(accounts):
    lease = await lease_with_keys_of_both(accounts)
    loader = Machine.loader()
    for frame in accounts.store.machine.snapshot():
        loader.add(frame)
    accounts.store.install(loader.finish())

    with pytest.raises(Forbidden):
        await write(accounts, "mail", commands.revoke(lease))

    accounts.change(USER_REVOKE, "shop", "shop")
    assert (await write(accounts, "shop", commands.revoke(lease))).version == 2
    assert accounts.store.machine.leases.owner(lease) is None


@pytest.mark.parametrize("accounts", [features.LEASE_OWNERS - 1], indirect=True)
async def test_lease_from_before_the_upgrade_has_no_owner(accounts):
    lease = await lease_with_keys_of_both(accounts)
    assert accounts.store.machine.leases.rows() == [(lease, 60_000)]

    accounts.store.raise_level(features.LEASE_OWNERS)
    with pytest.raises(Forbidden):
        await write(accounts, "shop", commands.revoke(lease))


@pytest.mark.parametrize("accounts", [features.LEASE_OWNERS - 1], indirect=True)
async def test_grant_that_is_repeated_after_the_upgrade_returns_the_same_lease(accounts):
    first = await write(accounts, "shop", commands.grant(60_000, b"once"))
    accounts.store.raise_level(features.LEASE_OWNERS)
    assert (await write(accounts, "shop", commands.grant(60_000, b"once"))).revision == first.revision


def test_owners_and_narrow_verbs_stay_out_of_the_log_of_older_clusters():
    assert required_level(commands.GrantTo(60_000, "shop")) == 9
    assert required_level(commands.auth(ROLE_GRANT, "shop", CONSUME, b"", None)) == 9
    assert required_level(commands.auth(ROLE_GRANT, "shop", ALL_VERBS, b"", None)) == features.AUTH


async def test_revocation_is_authorized_only_after_the_node_has_caught_up(accounts):
    """A node that lags may not know every key that the revocation would delete."""
    node = accounts.store
    lease = (await write(accounts, "shop", commands.grant(60_000))).revision
    await write(accounts, "mail", commands.put(b"mail", b"", lease=lease))

    node.gate = asyncio.Event()
    node.entered = asyncio.Event()
    revocation = asyncio.create_task(write(accounts, "mail", commands.revoke(lease)))
    await node.entered.wait()

    node.apply(commands.checked(commands.put(b"shop", b"", lease=lease), node.auth.revision))
    node.gate.set()

    with pytest.raises(Forbidden):
        await revocation
    assert b"shop" in node.records

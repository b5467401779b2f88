"""A lease records its owner from feature level 9 on, and the owner can always revoke it."""

import asyncio

import pytest

from kvstore.errors import Forbidden
from kvstore.model import commands
from kvstore.model.auth import USER_REVOKE
from kvstore.model.idempotency import user_scoped_key
from kvstore.service.service import Service
from kvstore.state.machine import Machine
from tests.support.servers.accounts import Accounts


@pytest.fixture
def accounts():
    accounts = Accounts()
    for user in ("shop", "mail"):
        accounts.add_user(user, user, ["write", "delete", "lease"], user.encode())
    yield accounts
    accounts.gate.close()


async def write(accounts, user, op):
    service = Service("http", accounts.store, accounts.gate)
    store = service.store(service.authenticate(f"Bearer {accounts.token(user)}", None))
    return (await store.write(op, timeout_s=60)).result


def grant_without_owner(accounts, name=None):
    return accounts.store.apply(commands.checked(commands.grant(60_000, name), accounts.store.auth.revision))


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


async def test_lease_that_an_old_release_has_granted_has_no_owner(accounts):
    lease = grant_without_owner(accounts).revision
    for user in ("shop", "mail"):
        await write(accounts, user, commands.put(user.encode(), b"", lease=lease))
    assert accounts.store.machine.leases.rows() == [(lease, 60_000)]

    with pytest.raises(Forbidden):
        await write(accounts, "shop", commands.revoke(lease))


async def test_grant_that_is_repeated_after_the_upgrade_returns_the_same_lease(accounts):
    first = grant_without_owner(accounts, user_scoped_key("shop", b"once"))
    assert (await write(accounts, "shop", commands.grant(60_000, b"once"))).revision == first.revision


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

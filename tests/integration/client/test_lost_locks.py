"""A lease, lock or leadership that is lost although its keepalives succeed, or before the next one is due."""

import asyncio
import sys

import pytest

from kvcli import main
from kvstore.client import Client, LeaseLost
from kvstore.testing import InProcessStore
from tests.support.steady import PATIENCE_S, eventually

TTL_S = 600
HOLDERS = {
    "lease": lambda client: client.lease(ttl=TTL_S),
    "lock": lambda client: client.lock("l", ttl=TTL_S),
    "election": lambda client: client.elect("l", "me", ttl=TTL_S),
}
for_each_holder = pytest.mark.parametrize("holder", HOLDERS.values(), ids=HOLDERS)


@pytest.fixture
def client(kv_store: InProcessStore) -> Client:
    return kv_store.client(timeout_s=PATIENCE_S)


@for_each_holder
def test_block_raises_if_the_lease_was_revoked(kv_store, client, holder):
    held = holder(client)
    with pytest.raises(LeaseLost, match="expired or was revoked"), held:
        kv_store.client(timeout_s=PATIENCE_S).revoke(*client.leases())
    assert held.lost

    with held:
        assert not held.lost
    assert not held.lost


@for_each_holder
async def test_async_block_raises_if_the_test_store_is_advanced_beyond_the_ttl(kv_store, holder):
    async with kv_store.async_client(timeout_s=PATIENCE_S) as client:
        with pytest.raises(LeaseLost, match="expired or was revoked"):
            async with holder(client):
                kv_store.advance(TTL_S + 1)


@pytest.mark.parametrize("kind", ["lock", "election"])
def test_block_raises_if_the_key_of_the_lock_was_deleted(client, kind):
    with pytest.raises(LeaseLost, match="was deleted while it was held"), HOLDERS[kind](client) as held:
        client.delete(held.key)


@for_each_holder
async def test_closed_async_client_stops_renewing(kv_store, holder):
    before = asyncio.all_tasks()
    async with kv_store.async_client(timeout_s=PATIENCE_S) as client:
        held = await holder(client).__aenter__()
    with pytest.raises(LeaseLost, match="its client was closed"):
        held.check()
    await eventually(lambda: asyncio.all_tasks() <= before)


@for_each_holder
def test_block_raises_if_its_client_was_closed(client, holder):
    with pytest.raises(LeaseLost, match="its client was closed"), holder(client) as held:
        client.close()
    assert held.wait_lost()


def test_acquire_and_campaign_return_true(client):
    assert client.lock("a", ttl=TTL_S).acquire(wait_s=0) is True
    assert client.elect("b", ttl=TTL_S).campaign(wait_s=0) is True


def test_decorated_function_raises(client):
    @client.lock("l", ttl=TTL_S)
    def work():
        client.revoke(*client.leases())

    with pytest.raises(LeaseLost):
        work()


def test_exception_of_the_block_is_not_replaced(client):
    def fail():
        client.revoke(*client.leases())
        raise KeyError("of the block")

    with pytest.raises(KeyError), client.lock("l", ttl=TTL_S):
        fail()


def test_release_does_not_raise_but_marks_the_lock_as_lost(client):
    lock = client.lock("l", ttl=TTL_S)
    lock.acquire()
    client.revoke(*client.leases())
    lock.release()
    assert lock.lost


def test_lease_that_the_block_ends_itself_is_not_lost(client):
    with client.lease(ttl=TTL_S) as lease:
        lease.end()
    assert not lease.lost


def test_lease_that_its_own_client_revokes_is_not_lost(kv_store, client):
    with client.lease(ttl=TTL_S) as lease:
        client.revoke(lease)
    assert not lease.lost

    with pytest.raises(LeaseLost), lease:  # the next block has a new lease
        kv_store.advance(TTL_S + 1)


_DELETE_OWN_KEY = """
import os, sys, urllib.request
url = f"{os.environ['KV_ENDPOINTS']}/v1/kv/{os.environ['KV_LOCK_KEY']}"
urllib.request.build_opener(urllib.request.ProxyHandler({})).open(urllib.request.Request(url, method="DELETE"))
sys.exit(int(sys.argv[1]))
"""


@pytest.mark.parametrize(("name", "own_code", "code"), [("lock", 0, 5), ("elect", 0, 5), ("lock", 9, 9)])
def test_kv_reports_a_lock_that_was_lost_while_its_command_ran(kv_store, monkeypatch, capfd, name, own_code, code):
    monkeypatch.setenv("KV_ENDPOINTS", kv_store.endpoint)
    command = [sys.executable, "-c", _DELETE_OWN_KEY, str(own_code)]
    assert main.run([name, "l", "--ttl", str(TTL_S), "--", *command]) == code
    assert "was lost before it was released" in capfd.readouterr().err

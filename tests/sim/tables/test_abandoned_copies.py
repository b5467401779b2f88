"""A copy of a write is held back, and arrives after a later write that contradicts it. The later write stands.

Nothing is mocked. `mock.call` only records a method's name and arguments: `call.put("a", "2")` stands for
`client.put("a", "2")`, which `TableStore` runs on a real client. A string is a command line of `kv`.
"""

import asyncio
import re
from unittest.mock import call

import pytest

from kvstore.client import KeyPart, Put, txn
from kvstore.errors import ConnectionLost
from kvstore.http.routes import ROUTES
from tests.support.client.calls import WRITES
from tests.support.table_store import FOLLOWER, LEASE, PASSWORD, TableStore, name_of, route_of, row_id

PUT_A = call.put("a", "later")
PUT_K = call.put("k/1", "later")
OTHER_PASSWORD = "another-long-password"
READ_B_TO_C = {"verbs": ["read"], "start": "b", "end": "c"}

# For each route: a write, and then those that contradict it.
ROWS = {
    "PUT /v1/kv/{key}": [
        (call.put("a", "2"), PUT_A),
        (call.put("a", "2", level="one"), PUT_A),
        (call.put_json("a", 2), PUT_A),
    ],
    "DELETE /v1/kv/{key}": [(call.delete("a"), PUT_A)],
    "POST /v1/batch": [
        (call.batch([Put("a", "2")]), PUT_A),
        ('kv import - <<< [{"key": "a", "value": "2"}, {"key": "b", "value": "2", "ttl": 600}]', PUT_A),
    ],
    "DELETE /v1/kv": [(call.delete_range(prefix="k/"), PUT_K)],
    "POST /v1/txn": [
        (call.txn(then=txn.Delete("a")), PUT_A),
        (call.increment("new"), call.delete("new")),
        ("kv import - <<< a=2", PUT_A),
    ],
    "DELETE /v1/keys": [
        (call.delete_keys("k/"), PUT_K),
        (call.delete_keys("empty/"), call.put("empty/1", "later")),
        ("kv delete --prefix k/ --all-types", PUT_K),
    ],
    "POST /v1/restore": [(call.restore([KeyPart(b"new", "list", [b"x"])]), call.delete_keys("new"))],
    "POST /v1/compact": [(call.compact(2),)],
    "POST /v1/streams/{stream}": [(call.publish("s", {"f": "v"}), call.delete_stream("s"))],
    "DELETE /v1/streams/{stream}": [(call.delete_stream("s"), call.publish("s", {"f": "v"}))],
    "POST /v1/streams/{stream}/groups": [(call.add_group("s", "new"), call.delete_group("s", "new"))],
    "PUT /v1/streams/{stream}/groups": [(call.move_group("s", "g"), call.publish("s", {"f": "v"}))],
    "DELETE /v1/streams/{stream}/groups": [(call.delete_group("s", "g"), call.add_group("s", "g"))],
    "POST /v1/streams/{stream}/consume": [
        (call.consume("s", "g", "c", ids=["1-0"]), call.acknowledge("s", "g", "1-0"))
    ],
    "POST /v1/streams/{stream}/acknowledge": [(call.acknowledge("s", "g", "1-0"), call.consume("s", "g", "c"))],
    "PUT /v1/streams/{stream}/bounds": [(call.bound_stream("s", events=5), call.bound_stream("s"))],
    "POST /v1/leases": [(call.grant(60),), (call.lease(),), (call.lock("job"),), (call.elect("leader"),)],
    "DELETE /v1/leases/{id}": [(call.revoke(LEASE),)],
    "PUT /v1/settings/{name}": [(call.change_setting("leases_max", 2_000), call.change_setting("leases_max", 3_000))],
    "POST /v1/auth/enable": [(call.enable_auth(PASSWORD), call.disable_auth())],
    "POST /v1/auth/disable": [(call.disable_auth(), call.enable_auth())],
    "POST /v1/auth/keys": [(call.rotate_keys(),)],
    "POST /v1/auth/users": [(call.add_user("new"), call.delete_user("new"))],
    "DELETE /v1/auth/users/{name}": [(call.delete_user("u"), call.add_user("u"))],
    "PUT /v1/auth/users/{name}/password": [(call.set_password("u", PASSWORD), call.set_password("u", OTHER_PASSWORD))],
    "POST /v1/auth/users/{name}/grant": [(call.grant_role("u", "r"), call.revoke_role("u", "r"))],
    "POST /v1/auth/users/{name}/revoke": [(call.revoke_role("u", "r"), call.grant_role("u", "r"))],
    "POST /v1/auth/roles": [(call.add_role("new"), call.delete_role("new"))],
    "DELETE /v1/auth/roles/{name}": [(call.delete_role("r"), call.add_role("r"))],
    "POST /v1/auth/roles/{name}/grant": [
        (call.grant_permission("r", **READ_B_TO_C), call.revoke_permission("r", **READ_B_TO_C))
    ],
    "POST /v1/auth/roles/{name}/revoke": [
        (call.revoke_permission("r", **READ_B_TO_C), call.grant_permission("r", **READ_B_TO_C))
    ],
}
# These take no name, so the client must not repeat them.
UNNAMED = {
    "POST /v1/cluster/members": call.add_member("n4", "n4:7000"),
    "DELETE /v1/cluster/members/{name}": call.remove_member(FOLLOWER),
    "POST /v1/cluster/leader": call.transfer_leader(FOLLOWER),
}
# No write contradicts these: the numbers of sessions and leases are never reused, and a login stores nothing.
HARMLESS = {
    "POST /v1/sessions",
    "DELETE /v1/sessions/{session}",
    "POST /v1/leases/keepalive",
    "POST /v1/leases/{id}/keepalive",
    "POST /v1/auth/token",
}
CASES = [pytest.param(route, row, later, id=row_id(row)) for route in ROWS for row, *later in ROWS[route]]
ROOT = {"user": "root", "password": PASSWORD}


class HeldCopy(asyncio.Protocol):
    """Holds back the first request of `route`, as the socket of a stalled node does, and breaks its connection."""

    def __init__(self, store, route):
        self._store = store
        self._route = route
        self._socket = None
        self._data = b""
        self._response = store.cluster.loop.create_future()
        store.wiretap.on_request = self._on_request

    def _on_request(self, data, socket):
        if self._socket is None and route_of(self._store.wiretap.requests[-1]) == self._route:
            self._socket = socket
            self._store.cluster.loop.call_later(0.01, socket.other.reset)
        if socket is self._socket:
            self._data += data
        return socket is not self._socket

    def deliver(self):
        """Let the node execute the copy, and return the status of its response."""
        assert self._data, f"no request of {self._route} was sent"

        cluster = self._store.cluster
        socket, _ = cluster.run(self._store.wiretap.dial(cluster.loop, lambda: self, self._store.leader, 80))
        socket.write(self._data)
        response = cluster.run(self._response)
        cluster.run_for(1.0)  # for the handoff of a write at level one
        return int(re.match(rb"HTTP/1.1 (\d+)", response)[1])

    def data_received(self, data):
        if not self._response.done():
            self._response.set_result(data)


def state_of(store):
    machine = store.cluster.node(store.leader).machine
    return machine.digest, machine.revision, machine.auth.revision, dict(machine.settings), len(machine.leases)


def exit_code_of(result):
    """A `kv` command and a client's error have an exit code. Whatever a successful call returns counts as 0."""
    return getattr(result, "exit_code", 0)


def credentials(store):
    return ROOT if store.cluster.node(store.leader).auth.enabled else {}


def check_later_write_stands(store, route, row, later):
    """Returns the result of `row`. There is nothing to check if that is an error."""
    if name_of(row) in ("disable_auth", "rotate_keys") and not credentials(store):
        store.run(call.enable_auth(PASSWORD))

    copy = HeldCopy(store, route)
    client = store.client(**credentials(store))  # it stays open, and so does its session
    result = store.run(row) if isinstance(row, str) else store.cluster.run(store.call(row, client))

    failed = isinstance(result, Exception) or exit_code_of(result) != 0
    if not failed:
        for write in later:
            assert not isinstance(store.run(write, **credentials(store)), Exception)
        before = state_of(store)
        assert copy.deliver() in (200, 201, 202, 401, 409)
        assert state_of(store) == before

    store.cluster.run(client.close())
    return result


@pytest.mark.parametrize(("route", "row", "later"), CASES)
def test_write_survives_a_failover_and_its_copy_undoes_nothing(route, row, later):
    with TableStore().with_samples() as store:
        result = check_later_write_stands(store, route, row, later)
    assert exit_code_of(result) == 0, result


@pytest.mark.long
@pytest.mark.parametrize(
    ("route", "row", "later"), [case for case in CASES if not case.id.startswith(("kv", "enable"))]
)
def test_copy_undoes_nothing_with_auth(route, row, later):
    with TableStore().with_samples() as store:
        store.run(call.enable_auth(PASSWORD))
        assert not isinstance(check_later_write_stands(store, route, row, later), Exception)


@pytest.mark.parametrize(("route", "row"), UNNAMED.items(), ids=row_id)
def test_write_that_takes_no_name_is_sent_once(route, row):
    with TableStore() as store:
        HeldCopy(store, route)
        assert isinstance(store.run(row), ConnectionLost)
        assert [*map(route_of, store.wiretap.requests)].count(route) == 1


def test_events_that_the_copy_of_a_delivery_takes_are_delivered_again():
    with TableStore().with_samples() as store:
        copy = HeldCopy(store, "POST /v1/streams/{stream}/consume")
        events = store.run(call.consume("s", "g", "c", limit=2))
        store.run(call.acknowledge("s", "g", events))

        assert copy.deliver() == 200
        assert [event.id for event in store.run(call.consume("s", "g", "c", idle_s=0.5))] == ["3-0"]


@pytest.mark.parametrize("options", [{}, {"token": "ignored-without-auth"}], ids=str)
def test_delivery_is_not_sent_twice_to_a_slow_node(options):
    with TableStore().with_samples() as store:
        store.cluster.pause(store.leader)

        store.cluster.loop.call_later(3.0, store.cluster.resume, store.leader)
        assert len(store.run(call.consume("s", "g", "c", limit=1), **options)) == 1

        store.cluster.run_for(5.0)
        assert store.run(call.stream("s"))["groups"][0]["pending"] == 1


def test_every_route_and_every_method_that_writes_has_a_row():
    assert {*ROWS, *UNNAMED, *HARMLESS} == {f"{route.method} {route.path}" for route in ROUTES if not route.read}
    rows = [*UNNAMED.values(), *(row for rows in ROWS.values() for row, *_ in rows)]
    assert set(map(name_of, WRITES)) <= set(map(name_of, rows))

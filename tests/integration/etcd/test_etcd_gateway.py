"""etcd's JSON gateway over a real socket: what its clients depend on. A server on loopback, a store in memory."""

import asyncio
import json
from base64 import b64decode
from typing import Any

import pytest

from kvstore.errors import DeadlineExceeded, NoQuorum
from kvstore.etcd.metrics import ALIASES
from kvstore.etcd.proto.rpc_pb2 import WatchCreateRequest
from kvstore.etcd.service import Call
from kvstore.etcd.watch import _Stream
from kvstore.model import commands
from kvstore.model.primitives import Level
from kvstore.runtime.early_listener import listen_early
from kvstore.telemetry.metric_table import ROWS
from tests.support.request_limits import memory_grows_by_at_most, refuse_all
from tests.support.servers.etcd_server import EtcdFixture, b64
from tests.support.servers.http_server import HttpConnection, Reply
from tests.support.steady import eventually
from tests.support.store.machines import small_machine

ALL_KEYS = {"key": "AA==", "range_end": "AA=="}


async def put(etcd: EtcdFixture, key: str, value: str = "v", **more: Any) -> Any:
    return await etcd.post("kv/put", key=b64(key), value=b64(value), **more)


async def open_watch(etcd: EtcdFixture, **fields: Any) -> HttpConnection:
    """Opens a connection and creates a watch on it."""
    conn = await etcd.connect()
    body = json.dumps({"create_request": fields}).encode()
    await conn.send(b"POST /v3/watch HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body))
    assert (await conn.reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 200")
    assert (await next_response(conn))["created"]
    return conn


async def next_response(conn: HttpConnection) -> Any:
    """The next response of a stream."""
    size = int(await conn.reader.readline(), 16)
    return json.loads((await conn.reader.readexactly(size + 2))[:-2])["result"]


# -- the form of responses


async def test_responses_match_etcd(etcd: EtcdFixture) -> None:
    header = {"cluster_id": "1571697264543347383", "member_id": "13936761326271140605", "raft_term": "7"}
    assert await etcd.post("kv/range", key=b64("a")) == {"header": header | {"revision": "1"}}  # an empty etcd is at 1

    assert await put(etcd, "a") == {"header": header | {"revision": "2"}}
    record = {"key": b64("a"), "create_revision": "2", "mod_revision": "2", "version": "1", "value": b64("v")}
    assert await etcd.post("kv/range", key=b64("a")) == {
        "header": header | {"revision": "2"},
        "kvs": [record],
        "count": "1",
    }


@pytest.mark.parametrize(
    "members",
    [
        pytest.param(
            {"range_end": "AA==", "sort_order": "DESCEND", "sort_target": "KEY", "keys_only": True}, id="snake case"
        ),
        pytest.param(
            {"rangeEnd": "AA==", "sortOrder": "DESCEND", "sortTarget": "KEY", "keysOnly": True}, id="camel case"
        ),
        pytest.param(
            {"range_end": "AA==", "sort_order": "2", "sort_target": None, "keys_only": True}, id="enum as digits"
        ),
        pytest.param(
            {"range_end": "AA==", "sort_order": 2, "sort_target": 0, "keys_only": True, "limit": "0", "novelty": [1]},
            id="enum as a number",
        ),
    ],
)
async def test_both_field_name_styles_numeric_enums_and_unknown_fields_are_accepted(
    etcd: EtcdFixture, members: dict[str, Any]
) -> None:
    await put(etcd, "a")
    await put(etcd, "b")
    found = await etcd.post("kv/range", key="AA==", **members)
    assert [(kv["key"], "value" in kv) for kv in found["kvs"]] == [(b64("b"), False), (b64("a"), False)]


@pytest.mark.parametrize(
    ("method", "path", "body", "status", "code"),
    [
        ("POST", "/v3/kv/range", b"", 400, 3),
        ("POST", "/v3/kv/range", b'{"key":', 400, 3),
        ("POST", "/v3/kv/range", b'{"key":5}', 400, 3),
        ("POST", "/v3/kv/range", b"[]", 400, 3),
        ("POST", "/v3/kv/range", b"\xff", 400, 3),
        ("POST", "/v3/nothing", b"{}", 404, 5),
        ("GET", "/v3/kv/range", None, 405, 12),
        ("POST", "/version", b"{}", 405, 12),
        ("POST", "/v3/cluster/member/add", b"{}", 501, 12),
        ("POST", "/v3/auth/authenticate", b'{"name":"a","password":"b"}', 400, 9),
        ("POST", "/v3/lease/revoke", b'{"ID":"7"}', 404, 5),
        ("POST", "/v3/kv/txn", b'{"success":[{}]}', 400, 3),
    ],
)
async def test_every_error_is_a_json_object(
    etcd: EtcdFixture, method: str, path: str, body: bytes | None, status: int, code: int
) -> None:
    """Patroni gives up its leadership if it reads a number where it expects an error object."""
    reply = await etcd.request(method, path, body=body)
    assert (reply.status, reply.json["code"]) == (status, code)
    assert reply.json["error"] == reply.json["message"] != ""


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("kv/range", '{"key":"YQ==","sort_target":%s}'),
        ("kv/range", '{"key":"YQ==","sortOrder":%s}'),
        ("kv/txn", '{"compare":[{"key":"YQ==","result":%s}]}'),
        ("kv/txn", '{"failure":[{"requestTxn":{"compare":[{"key":"YQ=="},{"key":"YQ==","target":%s}]}}]}'),
        ("kv/txn", '{"success":[{"request_range":{"key":"YQ==","sort_order":%s}}]}'),
        ("watch", '{"create_request":{"key":"YQ==","filters":["NOPUT",%s]}}'),
        ("maintenance/alarm", '{"action":%s}'),
        ("maintenance/alarm", '{"alarm":%s}'),
        ("maintenance/downgrade", '{"action":%s}'),
        ("auth/role/grant", '{"name":"r","perm":{"key":"YQ==","permType":%s}}'),
    ],
)
async def test_invalid_enum_is_not_taken_for_another_value(etcd: EtcdFixture, path: str, body: str) -> None:
    for value in (2**31, 2**32, 2**32 + 1, -(2**63), 10**400, '"4294967296"', "1e999", 1.5, "true", '"NOTEQUAL"'):
        reply = await etcd.request("POST", f"/v3/{path}", body=(body % value).encode())
        assert (reply.status, reply.json["code"]) == (400, 3), value
        assert "is not a value of" in reply.json["error"]


async def test_internal_error_is_also_a_json_object(etcd: EtcdFixture) -> None:
    etcd.store.fail = ZeroDivisionError("a fault")
    reply = await etcd.request("POST", "/v3/kv/put", body=b'{"key":"YQ=="}')
    assert (reply.status, reply.json["code"]) == (500, 13)
    assert "fault" not in reply.json["error"]

    reply = await etcd.request("POST", "/v3/lease/keepalive", body=b'{"ID":"1152921504606846977"}')
    assert (reply.status, reply.json["error"]["grpc_code"], reply.json["error"]["http_code"]) == (500, 13, 500)


@pytest.mark.parametrize(
    ("error", "status", "text"),
    [
        pytest.param(NoQuorum("1 of 3"), 503, "etcdserver: no leader", id="no quorum"),
        pytest.param(DeadlineExceeded("no response in time"), 503, "etcdserver: request timed out", id="timeout"),
    ],
)
async def test_loss_of_quorum_sends_clients_to_the_next_node(
    etcd: EtcdFixture, error: Exception, status: int, text: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.limits.TIMEOUT_MS_DEFAULT", 100)
    etcd.store.fail = error
    reply = await etcd.request("POST", "/v3/kv/put", body=b'{"key":"YQ=="}')
    assert (reply.status, reply.json["code"], reply.json["error"]) == (status, 14, text)


async def test_connection_is_reused_and_closed_on_invalid_request_headers(etcd: EtcdFixture) -> None:
    conn = await etcd.connect()
    for _ in range(2):
        assert (await conn.request("POST", "/v3/kv/range", body=b'{"key":"YQ=="}')).status == 200

    await conn.send(b"nonsense\r\n\r\n")
    reply: Reply = await conn.reply()
    assert (reply.status, reply.json["code"]) == (400, 3)
    assert await conn.closed()


async def test_cross_origin_requests_are_refused(etcd: EtcdFixture) -> None:
    body = b'{"key":"YQ=="}'
    reply = await etcd.request("POST", "/v3/kv/put", "Sec-Fetch-Site: cross-site", "Origin: http://evil", body=body)
    assert (reply.status, reply.json["code"]) == (403, 7)
    assert (await etcd.request("POST", "/v3/kv/put", "Origin: http://evil", body=body)).status == 403
    assert etcd.store.revision == 0


async def test_metrics_have_the_names_that_etcd_dashboards_query(etcd: EtcdFixture) -> None:
    assert all(name in ROWS or f"{name}_total" in ROWS for name in ALIASES)
    etcd.metrics.watch("kv_raft_has_leader", lambda: 1)
    etcd.metrics.watch("kv_raft_leader_changes_total", lambda: 3)
    await put(etcd, "k")
    await put(etcd, "")

    lines = (await etcd.request("GET", "/metrics")).body.decode().splitlines()
    labels = 'grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary"'
    assert {
        "kv_raft_has_leader 1.0",
        "etcd_server_has_leader 1.0",
        "etcd_server_leader_changes_seen_total 3.0",
        "etcd_server_proposals_failed_total 0.0",
        'etcd_disk_wal_fsync_duration_seconds_bucket{le="+Inf"} 0.0',
        f'grpc_server_handled_total{{grpc_code="OK",{labels}}} 1.0',
        f'grpc_server_handled_total{{grpc_code="InvalidArgument",{labels}}} 1.0',
        f"grpc_server_handling_seconds_count{{{labels}}} 2.0",
    } <= set(lines)


async def test_private_metrics_require_authentication(etcd: EtcdFixture) -> None:
    await etcd.post("auth/user/add", name="root", password="a long password")
    await etcd.post("auth/enable")
    assert (await etcd.request("GET", "/metrics")).status == 200

    etcd.server.services.gate.metrics_private = True
    assert (await etcd.request("GET", "/metrics")).json["error"] == "etcdserver: user name is empty"
    token = (await etcd.post("auth/authenticate", name="root", password="a long password"))["token"]
    assert (await etcd.request("GET", "/metrics", f"Authorization: {token}")).status == 200


async def test_granting_to_the_role_root_changes_nothing(etcd: EtcdFixture) -> None:
    await etcd.post("auth/role/add", name="root")
    before = await etcd.post("auth/role/get", role="root"), await etcd.post("auth/status")
    assert "error" not in await etcd.post("auth/role/grant", name="root", perm={"permType": 0, "key": b64("a")})
    assert (await etcd.post("auth/role/get", role="root"), await etcd.post("auth/status")) == before


async def test_peers_of_a_node_with_tls_are_listed_with_https(etcd: EtcdFixture) -> None:
    etcd.server.services.members.url = "https://n1:2379"
    members = (await etcd.post("cluster/member/list"))["members"]
    assert [member["peerURLs"] for member in members] == [[f"https://n{number}:7071"] for number in (1, 2, 3)]


async def test_a_client_that_connects_while_the_node_starts_is_served() -> None:
    listening = listen_early("127.0.0.1", 0)
    assert listening is not None
    assert listen_early(*listening.getsockname()) is None  # the server reports that the address is in use
    reader, writer = await asyncio.open_connection(*listening.getsockname())
    writer.write(b"GET /version HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")

    node = EtcdFixture()
    await node.server.start(listening)
    try:
        assert b"etcdserver" in await asyncio.wait_for(reader.read(), 60)
    finally:
        writer.close()
        await node.server.close()


async def test_version_and_health_are_served(etcd: EtcdFixture) -> None:
    version = (await etcd.request("GET", "/version")).json
    assert tuple(map(int, version["etcdserver"].split("."))) >= (3, 5, 13)
    assert version["etcdcluster"] == "3.5.0"
    assert (await etcd.request("GET", "/health")).json == {"health": "true", "reason": ""}

    etcd.store.not_ready = "no leader is known"
    reply = await etcd.request("GET", "/health")
    assert (reply.status, reply.json["health"]) == (503, "false")


async def test_node_without_a_leader_is_live_but_not_ready(etcd: EtcdFixture) -> None:
    async def probe(path):
        reply = await etcd.request("GET", path)
        return reply.status, reply.body

    assert await probe("/readyz") == await probe("/livez") == (200, b"ok\n")

    etcd.store.not_ready = "no leader is known"
    assert await probe("/livez?verbose") == (200, b"[+]serializable_read ok\nok\n")
    assert await probe("/readyz/linearizable_read") == (503, b"[-]linearizable_read failed: no leader is known\n")
    paths = ("/readyz", "/readyz?exclude=linearizable_read", "/readyz/other")
    assert [(await probe(path))[0] for path in paths] == [503, 200, 404]


# -- keys


async def test_reads_at_past_future_and_compacted_revisions(etcd: EtcdFixture) -> None:
    for value in "123":
        await put(etcd, "a", value)

    read = await etcd.post("kv/range", key=b64("a"), revision=3)
    assert (read["kvs"][0]["value"], read["header"]["revision"]) == (b64("2"), "4")
    assert (await etcd.post("kv/range", key=b64("a"), revision="9"))["error"].endswith("is a future revision")
    at_revision_2 = {"key": b64("a"), "range_end": b64("b"), "revision": 2}
    assert (await etcd.post("kv/range", **at_revision_2))["kvs"][0]["value"] == b64("1")

    assert "error" not in await etcd.post("kv/compaction", revision="3")
    assert (await etcd.post("kv/range", **at_revision_2))["error"].endswith("required revision has been compacted")
    assert (await etcd.post("kv/range", key=b64("a"), revision=3))["kvs"][0]["value"] == b64("2")
    for path, request in (("kv/range", {"key": b64("a"), "revision": 2}), ("kv/compaction", {"revision": 3})):
        assert (await etcd.post(path, **request))["error"].endswith("required revision has been compacted")
    assert (await etcd.post("kv/compaction", revision="9"))["error"].endswith("is a future revision")


async def test_ranges_are_sorted_filtered_limited_and_counted(etcd: EtcdFixture) -> None:
    for key, value in (("c", "1"), ("a", "3"), ("b", "2"), ("a", "4")):
        await put(etcd, key, value)

    async def keys(**fields: Any) -> tuple[str, bool, str]:
        found = await etcd.post("kv/range", **ALL_KEYS, **fields)
        names = "".join(b64decode(kv["key"]).decode() for kv in found.get("kvs", ()))
        return names, found.get("more", False), found["count"]

    assert await keys() == ("abc", False, "3")
    assert await keys(limit=2) == ("ab", True, "3")
    assert await keys(limit=2, sort_order="DESCEND") == ("cb", True, "3")
    assert await keys(sort_target="CREATE") == ("cab", False, "3")
    assert await keys(sort_target="VALUE", sort_order="DESCEND", limit=1) == ("a", True, "3")
    assert await keys(min_mod_revision=4, max_create_revision=3) == ("a", False, "3")
    assert await keys(count_only=True) == ("", False, "3")

    empty = await etcd.post("kv/range", key=b64("b"), range_end=b64("a"))
    assert "kvs" not in empty
    assert "count" not in empty


async def test_put_returns_the_previous_value_and_honours_ignore_options(etcd: EtcdFixture) -> None:
    lease = (await etcd.post("lease/grant", TTL=60))["ID"]
    assert "prev_kv" not in await put(etcd, "a", "1", lease=lease, prev_kv=True)
    assert (await put(etcd, "a", "2", ignore_lease=True, prev_kv=True))["prev_kv"]["value"] == b64("1")

    await etcd.post("kv/put", key=b64("a"), ignore_value=True)
    (record,) = (await etcd.post("kv/range", key=b64("a")))["kvs"]
    assert (record["value"], record["version"], "lease" in record) == (b64("2"), "3", False)

    for option in ("ignore_value", "ignore_lease"):
        refused = await etcd.post("kv/put", key=b64("absent"), **{option: True})
        assert refused["error"] == "etcdserver: key not found"
    assert (await put(etcd, "a", "3", ignore_value=True))["error"] == "etcdserver: value is provided"


async def test_delete_returns_the_number_of_deleted_keys(etcd: EtcdFixture) -> None:
    for key in ("a", "b", "c"):
        await put(etcd, key)

    gone = await etcd.post("kv/deleterange", key=b64("a"), range_end=b64("c"), prev_kv=True)
    assert (gone["deleted"], [kv["key"] for kv in gone["prev_kvs"]]) == ("2", [b64("a"), b64("b")])
    assert gone["header"]["revision"] == "5"

    # Nothing was deleted: no count, and no new revision.
    assert await etcd.post("kv/deleterange", key=b64("a")) == {"header": gone["header"]}


async def test_oversized_request_is_refused_with_the_expected_text(etcd: EtcdFixture) -> None:
    too_large = "etcdserver: request is too large"
    assert (await put(etcd, "k" * 4097))["error"] == too_large
    assert (await put(etcd, "k", "v" * ((3 << 19) + 1)))["error"] == too_large

    assert "error" not in await put(etcd, "k" * 4096)
    assert (await etcd.post("kv/range", key=b64("k" * 4096)))["count"] == "1"
    assert (await etcd.post("kv/deleterange", key=b64("k" * 4096), prev_kv=True))["deleted"] == "1"


# -- leases


async def test_lease_id_has_sixteen_digits_and_lost_lease_is_no_error(etcd: EtcdFixture) -> None:
    granted = await etcd.post("lease/grant", TTL=1)
    assert (f"{int(granted['ID']):x}", granted["TTL"]) == ("1000000000000001", "2")

    await put(etcd, "a", lease=granted["ID"])
    (record,) = (await etcd.post("kv/range", key=b64("a")))["kvs"]
    assert record["lease"] == granted["ID"]
    left = await etcd.post("kv/lease/timetolive", ID=granted["ID"], keys=True)
    assert (left["grantedTTL"], left["keys"]) == ("2", [b64("a")])
    assert (await etcd.post("lease/leases"))["leases"] == [{"ID": granted["ID"]}]
    assert (await etcd.post("lease/keepalive", ID=granted["ID"]))["result"]["TTL"] == "2"

    assert "error" not in await etcd.post("kv/lease/revoke", ID=granted["ID"])
    assert "kvs" not in await etcd.post("kv/range", key=b64("a"))
    assert "TTL" not in (await etcd.post("lease/keepalive", ID=granted["ID"]))["result"]
    assert (await etcd.post("lease/timetolive", ID=granted["ID"]))["TTL"] == "-1"
    assert (await put(etcd, "a", lease=granted["ID"]))["error"] == "etcdserver: requested lease not found"
    assert (await put(etcd, "a", lease="7"))["error"] == "etcdserver: requested lease not found"

    assert (await etcd.post("lease/grant", TTL=9_000_000_001))["error"] == "etcdserver: too large lease TTL"
    assert (await etcd.post("lease/grant", TTL=9, ID=7))["code"] == 12


# -- watches


async def test_watch_reports_changes_from_a_revision_with_previous_values(etcd: EtcdFixture) -> None:
    await put(etcd, "a", "1")
    await put(etcd, "b", "1")
    await put(etcd, "a", "2")

    conn = await open_watch(etcd, key=b64("a"), start_revision="2", prev_kv=True)
    first, second = (await next_response(conn))["events"]
    assert (first["kv"]["mod_revision"], "prev_kv" in first) == ("2", False)
    assert (second["kv"]["mod_revision"], second["prev_kv"]["value"]) == ("4", b64("1"))

    await etcd.post("kv/deleterange", key=b64("a"))
    response = await next_response(conn)
    assert response["header"]["revision"] == "5"
    (deleted,) = response["events"]
    assert deleted["kv"] == {"key": b64("a"), "mod_revision": "5"}
    assert (deleted["type"], deleted["prev_kv"]["value"]) == ("DELETE", b64("2"))


async def test_range_watch_omits_keys_outside_the_range(etcd: EtcdFixture) -> None:
    conn = await open_watch(etcd, key=b64("ab"), range_end=b64("ad"), filters=["NODELETE"])
    for key in ("aa", "ab", "ad", "ac"):
        await put(etcd, key)
    await etcd.post("kv/deleterange", key=b64("ab"))
    await put(etcd, "ab", "end")

    seen = []
    while b64("end") not in seen:
        for event in (await next_response(conn))["events"]:
            record = event["kv"]
            seen.append(record["key"] if record["value"] == b64("v") else record["value"])
    assert seen == [b64("ab"), b64("ac"), b64("end")]


async def test_serializable_read_needs_no_majority(etcd: EtcdFixture) -> None:
    await put(etcd, "a")
    await put(etcd, "a", "2")
    etcd.store.calls.clear()

    for revision, value in ((0, "2"), (2, "v")):
        found = await etcd.post("kv/range", key=b64("a"), serializable=True, revision=revision)
        assert found["kvs"][0]["value"] == b64(value)
    assert [(call[0], call[2]) for call in etcd.store.calls] == [("revision", Level.ONE), ("get", Level.ONE)] * 2


async def test_watch_from_now_begins_after_the_replay(etcd: EtcdFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    async def finish_replay(*_arguments, **_options):
        monkeypatch.undo()
        await put(etcd, "a", "replayed")

    monkeypatch.setattr(etcd.store, "ready", lambda: "the node is catching up")
    monkeypatch.setattr(etcd.store, "view", finish_replay)

    conn = await open_watch(etcd, key=b64("a"))
    await put(etcd, "a", "new")
    (event,) = (await next_response(conn))["events"]
    assert (event["kv"]["value"], event["kv"]["version"]) == (b64("new"), "2")


async def test_creating_a_watch_needs_no_majority(etcd: EtcdFixture) -> None:
    await put(etcd, "a")
    conn = await open_watch(etcd, key=b64("a"))
    calls = [call[0] for call in etcd.store.calls]
    assert "ensure_fresh" not in calls
    assert ("watch", b"a", False, 2) in [call[:4] for call in etcd.store.calls]

    await put(etcd, "a", "2")
    assert (await next_response(conn))["events"][0]["kv"]["value"] == b64("2")


async def test_watch_can_start_at_the_reported_compact_revision(etcd: EtcdFixture) -> None:
    for key in ("a", "b", "a", "b"):
        await put(etcd, key)
    await etcd.post("kv/compaction", revision=4)

    conn = await open_watch(etcd, **ALL_KEYS, start_revision=2)
    ended = await next_response(conn)
    assert (ended["canceled"], ended["compact_revision"]) == (True, "4")

    conn = await open_watch(etcd, **ALL_KEYS, start_revision=ended["compact_revision"])
    assert [event["kv"]["mod_revision"] for event in (await next_response(conn))["events"]] == ["4"]
    assert [event["kv"]["mod_revision"] for event in (await next_response(conn))["events"]] == ["5"]


async def test_slow_watcher_receives_every_event(etcd: EtcdFixture, monkeypatch: Any) -> None:
    monkeypatch.setattr("kvstore.limits.WATCH_QUEUE_CHANGES_MAX", 2)
    conn = await open_watch(etcd, **ALL_KEYS)
    for number in range(20):  # without yielding to the reader, so its queue fills
        etcd.store.apply(commands.put(b"%d" % number, b""))

    seen: list[int] = []
    while len(seen) < 20:
        seen += [int(event["kv"]["mod_revision"]) for event in (await next_response(conn))["events"]]
    assert seen == list(range(2, 22))


async def test_slow_watcher_misses_no_compacted_delete(etcd: EtcdFixture, monkeypatch: Any) -> None:
    monkeypatch.setattr("kvstore.limits.WATCH_QUEUE_CHANGES_MAX", 2)
    await put(etcd, "a")
    conn = await open_watch(etcd, **ALL_KEYS)

    for number in range(2):  # they fill the queue
        etcd.store.apply(commands.put(b"%d" % number, b""))
    deleted = etcd.store.revision + 1
    etcd.store.apply(commands.delete(b"a"))
    etcd.store.apply(commands.compact(deleted))

    assert len((await next_response(conn))["events"]) == 2
    events = (await next_response(conn))["events"]
    assert [(event.get("type"), event["kv"]) for event in events] == [
        ("DELETE", {"key": b64("a"), "mod_revision": str(deleted + 1)})
    ]


async def test_watch_from_the_compacted_revision_reports_all_its_changes(
    etcd: EtcdFixture,
) -> None:
    """etcd does the same since 3.4.36 and 3.5.18.

    It matters to a client that disconnected just before that revision, and so missed the compaction.
    """
    for key in "abcd":
        await put(etcd, key)
    requests = [
        {"request_delete_range": {"key": b64("a"), "range_end": b64("c")}},
        {"request_put": {"key": b64("c"), "value": b64("2")}},
        {"request_delete_range": {"key": b64("d")}},
    ]
    revision = (await etcd.post("kv/txn", success=requests))["header"]["revision"]
    await put(etcd, "b", "again")
    await etcd.post("kv/compaction", revision=revision)

    conn = await open_watch(etcd, key=b64("b"), range_end=b64("e"), start_revision=revision)
    events = (await next_response(conn))["events"]
    assert [(event.get("type", "PUT"), b64decode(event["kv"]["key"])) for event in events] == [
        ("DELETE", b"b"),
        ("PUT", b"c"),
        ("DELETE", b"d"),
    ]
    assert {event["kv"]["mod_revision"] for event in events} == {revision}
    assert [event["kv"]["value"] for event in (await next_response(conn))["events"]] == [b64("again")]


async def test_watch_is_cancelled_if_tombstones_of_its_start_are_lost(etcd: EtcdFixture) -> None:
    etcd.store.install(small_machine(tombstones_max=1))
    for key in "ab":
        await put(etcd, key)
    revision = int((await etcd.post("kv/deleterange", **ALL_KEYS))["header"]["revision"])

    conn = await open_watch(etcd, **ALL_KEYS, start_revision=revision)
    ended = await next_response(conn)
    assert (ended["canceled"], ended["compact_revision"]) == (True, str(revision + 1))

    conn = await open_watch(etcd, **ALL_KEYS, start_revision=ended["compact_revision"])
    await put(etcd, "c")
    assert (await next_response(conn))["events"][0]["kv"]["key"] == b64("c")


async def test_watch_ends_on_disconnect_and_fails_on_node_stop(etcd: EtcdFixture) -> None:
    conn = await open_watch(etcd, key=b64("a"))
    watches = etcd.store.watches
    assert watches is not None
    assert len(watches) == 1

    conn.writer.close()
    await eventually(lambda: len(watches) == 0)

    conn = await open_watch(etcd, key=b64("a"))
    await etcd.server.close()
    size = int(await conn.reader.readline(), 16)
    error = json.loads(await conn.reader.readexactly(size))["error"]
    assert (error["grpc_code"], error["message"]) == (14, "etcdserver: server stopped")


async def test_cancelled_watch_with_unread_responses_leaks_no_task(etcd: EtcdFixture, monkeypatch: Any) -> None:
    monkeypatch.setattr("kvstore.limits.ETCD_WATCH_RESPONSES_MAX", 1)
    for _ in range(3):
        await put(etcd, "a")
    await etcd.post("kv/compaction", revision=4)

    before = asyncio.all_tasks()
    stream = _Stream(etcd.server.services, Call("here"), was_admitted=True)
    await stream._create(WatchCreateRequest(key=b"a", start_revision=1))  # its "created" response is never read
    await asyncio.sleep(0.01)
    assert len(asyncio.all_tasks() - before) == 1

    stream.close()
    await eventually(lambda: asyncio.all_tasks() <= before)


async def test_disconnected_election_observer_releases_its_watch(etcd: EtcdFixture) -> None:
    conn = await etcd.connect()
    body = json.dumps({"name": b64("nobody")}).encode()
    await conn.send(
        b"POST /v3/election/observe HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body)
    )
    await eventually(lambda: len(etcd.store.watches) == 1)

    conn.writer.close()
    await eventually(lambda: len(etcd.store.watches) == 0)


# -- members


async def test_disconnected_members_keep_their_addresses(etcd: EtcdFixture) -> None:
    own = f"http://127.0.0.1:{etcd.server.address[1]}"
    for _ in range(2):
        members = (await etcd.post("cluster/member/list"))["members"]
        assert [each.get("clientURLs") for each in members] == [[own], ["http://n2:2379"], None]
        assert [each.get("isLearner") for each in members] == [None, None, True]
        etcd.consensus.connected.clear()

    status = await etcd.post("maintenance/status")
    assert (status["leader"], status["raftTerm"], status["dbSize"]) == (members[0]["ID"], "7", "4096")


async def test_calls_are_counted_by_name_and_code(etcd: EtcdFixture) -> None:
    await put(etcd, "a")
    await put(etcd, "")
    lines = etcd.metrics.exposition("")[0].decode().splitlines()
    assert 'kv_etcd_requests_total{code="OK",method="Put"} 1.0' in lines
    assert 'kv_etcd_requests_total{code="INVALID_ARGUMENT",method="Put"} 1.0' in lines


async def test_refused_request_is_freed(etcd: EtcdFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(etcd.store, "submit", refuse_all)
    value = b64(bytes(500_000))
    with memory_grows_by_at_most(4 * len(value)):
        for _ in range(20):
            refused = await etcd.post("kv/put", key=b64("k"), value=value)
            assert refused["message"] == "etcdserver: too many requests"


async def test_range_pages_count_against_the_memory_budget_until_sent(
    etcd: EtcdFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.limits.ETCD_RANGE_PAGE_KEYS_MAX", 1)
    for number in range(10):
        await put(etcd, f"k{number}", "v" * 100)

    budget = etcd.server.budget
    request = {"key": b64("k"), "range_end": b64("l")}
    assert len((await etcd.post("kv/range", **request))["kvs"]) == 10
    await eventually(lambda: budget.used == 0)

    budget.bytes_max = 500
    assert (await etcd.post("kv/range", **request))["error"] == "etcdserver: too many requests"
    assert (budget.used, budget.evictions["responses"]) == (0, 1)

"""Every operation through every interface, on a real cluster of three: HTTP, the command line and both clients.

The operations of each interface are read from the product, so none can be added without a test here.
"""

import asyncio
import http.client
import io
import json
import subprocess
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest

from kvcli.main import COMMANDS
from kvcluster.pytest_plugin import ClusterFactory
from kvcluster.supervisor import Cluster
from kvcluster.topology import HOST, free_ports
from kvstore.client import AsyncClient, Client, Get, KeyPart, Put, txn
from kvstore.http.routes import ROUTES, match_path
from kvstore.model.features import LEVEL
from tests.support.cli.kv_command import Captured, Kv

PATIENCE_S = 30.0

# Commands that manage whole clusters or only local files have their own tests.
COMMANDS_TESTED_ELSEWHERE = {"serve", "cluster", "demo", "chaos", "odds", "cert", "keyring"} | {
    name for name, entry in COMMANDS.items() if entry.group == "Services"
}


class RouteRecorder:
    """Sends raw requests to one node, and records the routes that they matched in `seen`."""

    def __init__(self, endpoint: str) -> None:
        self._address = urlsplit(endpoint).netloc
        self.seen: set[tuple[str, str]] = set()

    def __call__(self, method: str, target: str, body: Any = None, *, code: int = 200, **headers: str) -> Any:
        data = body if isinstance(body, bytes) or body is None else json.dumps(body).encode()
        connection = http.client.HTTPConnection(self._address, timeout=PATIENCE_S)
        try:
            connection.request(method, target, data, {name.replace("_", "-"): text for name, text in headers.items()})
            response = connection.getresponse()
            payload = response.readline() if "watch" in target else response.read()
        finally:
            connection.close()

        assert response.status == code, (method, target, response.status, payload)
        path, _ = match_path(target.partition("?")[0])
        self.seen.add((method, path))
        return json.loads(payload) if "json" in response.headers.get("Content-Type", "") else payload


def test_every_http_route_works(steady_cluster: ClusterFactory, tmp_path: Path) -> None:
    cluster = steady_cluster(3)
    follower = next(node.http for node in cluster.topology.nodes if node.name != cluster.leader())
    request = RouteRecorder(follower)

    assert request("PUT", "/v1/kv/a", b"1")["revision"] == 1
    assert request("GET", "/v1/kv/a") == b"1"
    assert [each["key"] for each in request("GET", "/v1/kv?prefix=")["records"]] == ["a"]
    results = request("POST", "/v1/batch", {"ops": [{"op": "put", "key": "b", "value": "2"}]})["results"]
    assert results[0]["revision"] == 2
    result = request("POST", "/v1/txn", {"compare": [], "then": [{"op": "put", "key": "c", "value": "3"}], "else": []})
    assert result["succeeded"]

    lease = request("POST", "/v1/leases", {"ttl_seconds": 30}, code=201)["id"]
    assert request("GET", "/v1/leases")["leases"] == [lease]
    assert request("GET", f"/v1/leases/{lease}")["ttl_seconds"] == 30
    assert request("POST", f"/v1/leases/{lease}/keepalive")["id"] == lease
    assert request("POST", "/v1/leases/keepalive", {"ids": [lease]})["gone"] == []
    assert request("DELETE", f"/v1/leases/{lease}")["deleted"] == 0

    receipt = request("PUT", "/v1/kv/d?level=one", b"4", code=202)["receipt"]
    assert request("GET", f"/v1/receipts/{receipt}")["state"] in ("pending", "committed")
    session = request("POST", "/v1/sessions", code=201)["session"]
    assert request("DELETE", f"/v1/sessions/{session}")["session"] == session

    assert request("GET", "/v1/watch?prefix=&from=1").startswith(b": from revision 1 on\n")
    assert request("DELETE", "/v1/kv/b")["revision"] > 3
    assert request("DELETE", "/v1/kv?prefix=c")["deleted"] == 1
    assert request("GET", "/v1/revision?at_ms=1") == {"revision": 0}
    assert request("POST", "/v1/compact", {"revision": 2})
    assert len(request("GET", "/v1/snapshot")) > 500

    assert request("GET", "/v1/jobs?database=1") == {"queues": [], "truncated": False}
    assert request("GET", "/v1/settings")["feature_level"] == LEVEL
    assert request("PUT", "/v1/settings/leases_max", {"value": 5_000})["settings"]["leases_max"]["value"] == 5_000

    assert len(request("GET", "/v1/cluster")["members"]) == 3
    assert request("POST", "/v1/cluster/members", {"name": "n4", "peer": f"{HOST}:{free_ports(1)[0]}"})
    assert request("DELETE", "/v1/cluster/members/n4?force=true")["lost_writes"] == 0
    other = next(name for name in cluster.topology.names if name != cluster.leader())
    assert request("POST", "/v1/cluster/leader", {"name": other})["leader"] == other

    assert request("GET", "/livez") == request("GET", "/readyz") == b"ok\n"
    assert request("GET", "/openapi.json")["openapi"].startswith("3.1")
    assert request("GET", "/docs").startswith(b"<!doctype html>")
    assert request("GET", "/debug/trace?limit=1")["seq"] == 1
    assert request("GET", "/ui").startswith(b"<!doctype html>")
    assert b"import" in request("GET", "/ui/app.js")
    assert [row["majority"] for row in request("GET", "/v1/odds?nodes=3,4&p=0.1")["rows"]] == [2, 3]
    assert request("GET", "/v1/reports") == {"configured": False, "reports": []}
    assert request("GET", "/v1/reports/a/report.html", code=404)["code"] == "route_not_found"
    assert b"kv_raft_term" in request("GET", "/metrics")

    exercise_stream_routes(request)
    exercise_key_type_routes(request)
    exercise_auth_routes(request)
    assert request("GET", "/") == request("GET", "/ui")
    assert request("GET", "/v1/metrics/recent")

    assert {(route.method, route.path) for route in ROUTES} - request.seen == set()


def exercise_stream_routes(request: RouteRecorder) -> None:
    """Call the routes of streams and consumer groups."""
    event = request("POST", "/v1/streams/s", {"fields": {"f": "v"}}, code=201)["id"]
    assert [each["id"] for each in request("GET", "/v1/streams/s?after=0")["events"]] == [event]
    request("POST", "/v1/streams/s/groups", {"group": "g", "after": "0"}, code=201)
    request("PUT", "/v1/streams/s/groups", {"group": "g", "after": "0"})
    assert [each["id"] for each in request("POST", "/v1/streams/s/consume", {"group": "g", "consumer": "c"})["events"]]
    assert request("POST", "/v1/streams/s/acknowledge", {"group": "g", "ids": [event]})["events"] == 1
    request("PUT", "/v1/streams/s/bounds", {"events": 5})
    assert request("GET", "/v1/streams/s/info")["groups"][0]["pending"] == 0
    request("DELETE", "/v1/streams/s/groups?group=g")
    assert [each["stream"] for each in request("GET", "/v1/streams")["streams"]] == ["s"]
    request("DELETE", "/v1/streams/s")


def exercise_key_type_routes(request: RouteRecorder) -> None:
    """Call the routes that handle keys of every type."""
    request("POST", "/v1/restore", {"parts": [{"key": "t/list", "type": "list", "value": ["x"]}]})
    assert [each["type"] for each in request("GET", "/v1/keys?prefix=t/")["keys"]] == ["list"]
    assert [each["value"] for each in request("GET", "/v1/dump?prefix=t/")["parts"]] == [["x"]]
    assert request("GET", "/v1/usage?prefix=t/&largest=1")["largest"][0]["key"] == "t/list"
    request("DELETE", "/v1/keys?prefix=t/")
    assert request("GET", "/v1/keys?prefix=t/")["keys"] == []


def exercise_auth_routes(request: RouteRecorder) -> None:
    """Call the routes of users and roles. Auth is disabled again at the end."""
    assert not request("GET", "/v1/auth")["enabled"]
    assert request("POST", "/v1/auth/roles", {"name": "r"})["auth_revision"] == 1
    request("POST", "/v1/auth/roles/r/grant", {"verbs": ["read"], "prefix": "a"})
    assert request("GET", "/v1/auth/roles/r")["permissions"] == [{"verbs": ["read"], "start": "a", "end": "b"}]
    request("POST", "/v1/auth/roles/r/revoke", {"verbs": ["read"], "prefix": "a"})
    assert request("GET", "/v1/auth/roles")["roles"] == [{"name": "r", "permissions": []}]

    request("POST", "/v1/auth/users", {"name": "u"})
    request("POST", "/v1/auth/users/u/grant", {"role": "r"})
    assert request("GET", "/v1/auth/users/u")["roles"] == ["r"]
    request("POST", "/v1/auth/users/u/revoke", {"role": "r"})
    request("PUT", "/v1/auth/users/u/password", {"password": "long enough"})
    request("DELETE", "/v1/auth/roles/r")

    request("POST", "/v1/auth/enable", {"password": "long enough"})
    request("GET", "/v1/kv/a", code=401)
    token = request("POST", "/v1/auth/token", {"user": "root", "password": "long enough"})["token"]
    root = {"Authorization": f"Bearer {token}"}
    assert request("GET", "/v1/auth", **root)["user"] == "root"
    assert len(request("GET", "/v1/auth/users", **root)["users"]) == 2
    request("POST", "/v1/auth/keys", {}, **root)
    request("DELETE", "/v1/auth/users/u", **root)
    request("POST", "/v1/auth/disable", **root)


def test_every_cli_command_works(
    steady_cluster: ClusterFactory, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfdbinary: Captured
) -> None:
    cluster = steady_cluster(3)
    kv = Kv(cluster.endpoints, monkeypatch, capfdbinary)
    used = set()

    def run(*arguments: str, as_json: bool = False, **options: Any) -> Any:
        used.add(arguments[0])
        return (kv.json if as_json else kv)(*arguments, **options)

    run("put", "a", "1")
    assert run("get", "a") == "1"
    assert "succeeded" in run("txn", stdin='exists("a")\n\nput a 2\n\n')
    run("delete", "a")
    run("import", "-", stdin='{"key":"b","value":"2"}\n')
    assert run("export") == '{"key": "b", "value": "2"}\n'
    assert run("du", as_json=True)["keys"] == 1
    assert run("watch", "b", "--from", "1", "--limit", "1").startswith("4\tput\tb")

    lease = run("lease", "grant", "30").strip()
    assert run("lease", "list").strip() == lease
    run("lease", "keep-alive", lease, "--once")
    run("lease", "show", lease)
    run("lease", "revoke", lease)

    run("put", "for a time", "1", "--ttl", "30")
    (ttl_lease,) = run("lease", "list", as_json=True)["leases"]
    assert run("lease", "show", str(ttl_lease), as_json=True)["keys"] == [{"key": "for a time"}]
    run("put", "for a time", "1")
    assert run("lease", "list", as_json=True)["leases"] == []

    assert run("lock", "l", "--", "sh", "-c", "exit 0") == ""
    assert run("elect", "e", "--", "sh", "-c", "exit 0") == ""
    receipt = run("put", "c", "3", "--level", "one", "-o", "raw").strip()
    assert run("receipt", receipt, "--wait", as_json=True)["state"] == "committed"

    event = run("events", "publish", "s", "1").strip()
    assert run("events", "follow", "s", "--after", "0", "--limit", "1").startswith(event)
    assert run("schedule", "list", as_json=True) == []
    assert run("jobs", as_json=True) == {"queues": [], "truncated": False}

    run("compact", "2")
    assert len(run("status", as_json=True)["members"]) == 3
    run("member", "transfer")
    run("snapshot", "save", str(tmp_path / "b"))
    run("settings", "set", "leases_max", "5000")
    run("doctor")

    run("role", "add", "r")
    run("role", "grant", "r", "read,write", "--only", "a")
    assert run("role", "list", as_json=True)["roles"][0]["permissions"][0]["verbs"] == ["read", "write"]
    run("role", "revoke", "r", "read", "--only", "a")

    run("user", "add", "u", "--no-password")
    run("user", "grant", "u", "r")
    assert run("user", "list", as_json=True)["users"][0]["roles"] == ["r"]
    run("user", "revoke", "u", "r")
    run("user", "passwd", "u", "--new-password-file", "-", stdin="long enough\n")
    run("user", "delete", "u")
    run("role", "delete", "r")

    run("auth", "enable", "--new-password-file", "-", stdin="long enough\n")
    monkeypatch.setenv("KV_PASSWORD", "long enough")
    monkeypatch.setenv("KV_TOKEN", run("token", "--user", "root").strip())
    run("auth", "rotate")
    assert run("auth", "status", as_json=True)["user"] == "root"
    run("doctor")
    run("auth", "disable")

    assert run("shell", stdin="get b\n.output json\nget b\n").startswith('2\n{"key": "b"')
    assert len(run("top", "--once", "--interval", "0.2", as_json=True)["nodes"]) == 3
    assert "_kv_completion" in run("completion", "bash")
    assert "KV_ENDPOINTS" in run("help", "options")
    assert run("bench", "put", "--count", "20", "--keys", "5", "--warmup", "0", as_json=True)["operations"] == 20

    assert set(COMMANDS) - COMMANDS_TESTED_ELSEWHERE - used == set()


class MethodRecorder:
    """Wraps a client, and records which of its attributes were used."""

    def __init__(self, client: Any) -> None:
        self._client = client
        self.names: set[str] = set()

    def __getattr__(self, name: str) -> Any:
        self.names.add(name)
        return getattr(self._client, name)


def public_methods(kind: type) -> set[str]:
    """The public methods of a client class, except the `from_*` constructors, which have their own tests."""
    return {name for name in dir(kind) if not name.startswith(("_", "from_"))}


def test_every_method_of_the_blocking_client_works(steady_cluster: ClusterFactory) -> None:
    cluster = steady_cluster(3)
    with Client(cluster.endpoints, timeout_s=PATIENCE_S) as plain:
        client = MethodRecorder(plain)

        client.put(b"a", b"1")
        assert client.get(b"a").value == client.get_value(b"a") == b"1"
        assert client.batch([Put(b"b", b"2"), Get(b"a")])[0].revision == 2
        assert client.txn([txn.exists(b"a")], [txn.Put(b"c", b"3")]).succeeded
        assert [key for key, _ in client.range(prefix=b"").records] == [b"a", b"b", b"c"]
        assert [key for key, _ in client.scan(prefix=b"")] == [b"a", b"b", b"c"]
        assert sum(len(page.records) for page in client.pages(prefix=b"")) == 3
        client.delete(b"c")
        assert client.delete_range(prefix=b"b").deleted == 1
        with client.watch(b"a", start=1) as watch:
            assert next(watch).revision == 1

        lease = client.grant(30)
        assert client.leases() == [lease]
        assert client.keep_alive([lease]).gone == []
        assert client.lease_status(lease).keys == []
        assert client.revoke(lease) == 0
        with client.lease(ttl=30), client.lock("l"), client.elect("e", b"me"):
            pass

        receipt = client.put(b"d", b"4", level="one").receipt
        assert client.wait_receipt(receipt).state == "committed"
        assert client.receipt(receipt).state == "committed"
        assert client.revision_at(datetime.fromtimestamp(0, UTC)) == 0

        event = client.publish("s", {"f": "v"})
        listed = [each.id for each in client.events("s", after="0")]
        followed = next(client.follow("s", after="0"))
        assert listed == [followed.id] == [event]
        client.add_group("s", "g")
        client.move_group("s", "g", after="0")
        assert client.acknowledge("s", "g", client.consume("s", "g", "c")) == 1
        assert client.delete_group("s", "g")
        client.bound_stream("s", events=5)
        assert client.stream("s")["events"] == client.streams()[0]["events"] == 1
        client.delete_stream("s")

        client.put_json("j", 1)
        assert client.increment("j") == client.get_json("j") == 2
        assert client.mirror("j")[""] == client.get_text("j") == "2"

        assert client.compact(2) == 2
        assert client.backup(io.BytesIO()) > 500
        assert client.change_setting("leases_max", 5_000) == client.settings()
        assert client.job_queues() == []

        assert client.restore([KeyPart(b"t/list", "list", [b"x"])]) == [None]
        assert [each.type for each in client.list_keys("t/")] == ["list"]
        assert [part.elements for part in client.dump("t/")] == [[b"x"]]
        assert client.count_keys("t/").collections == len(client.usage("t/").largest) == 1
        client.delete_keys("t/")
        assert [*client.list_keys("t/")] == []

        assert "kv_raft_term" in client.metrics()
        assert len(client.cluster().members) == len(client.cluster_document()["members"]) == 3
        client.add_member("n4", f"{HOST}:{free_ports(1)[0]}")
        assert client.remove_member("n4", force=True) == 0
        assert client.transfer_leader().leader

        client.add_role("r")
        client.grant_permission("r", ["read"], start=b"a", end=b"b")
        assert client.role("r") == client.roles()[0]
        client.revoke_permission("r", ["read"], start=b"a", end=b"b")
        client.add_user("u", "long enough")
        client.grant_role("u", "r")
        assert client.user("u") == client.users()[0]
        client.revoke_role("u", "r")
        client.set_password("u", "longer than that")
        client.delete_role("r")
        client.rotate_keys()

        client.enable_auth("long enough")
        assert client.get_token("root", "long enough")[1] == 900
        with Client(cluster.endpoints, user="root", password="long enough") as root:
            assert root.auth_status()["user"] == "root"
            root.delete_user("u")
            root.disable_auth()
            root.put(b"a", b"1", level="all")  # the other client may use another node, which must have applied it, too
        assert not client.auth_status()["enabled"]
        client.names |= {"delete_user", "disable_auth"}

        assert len(client.endpoints) == 3
        assert client.retries >= 0
        client.close()

        assert public_methods(Client) - client.names == set()


async def test_every_method_of_the_async_client_works(steady_cluster: ClusterFactory) -> None:
    cluster = steady_cluster(3)
    async with AsyncClient(cluster.endpoints, timeout_s=PATIENCE_S) as plain:
        client = MethodRecorder(plain)

        await client.put(b"a", b"1")
        assert (await client.get(b"a")).value == await client.get_value(b"a") == b"1"
        assert (await client.batch([Put(b"b", b"2"), Get(b"a")]))[0].revision == 2
        assert (await client.txn([txn.exists(b"a")], [txn.Put(b"c", b"3")])).succeeded
        assert [key for key, _ in (await client.range(prefix=b"")).records] == [b"a", b"b", b"c"]
        assert [key async for key, _ in client.scan(prefix=b"")] == [b"a", b"b", b"c"]
        assert [len(page.records) async for page in client.pages(prefix=b"")] == [3]
        await client.delete(b"c")
        assert (await client.delete_range(prefix=b"b")).deleted == 1
        async with client.watch(b"a", start=1) as watch:
            assert (await anext(watch)).revision == 1

        lease = await client.grant(30)
        assert await client.leases() == [lease]
        assert (await client.keep_alive([lease])).gone == []
        assert (await client.lease_status(lease)).keys == []
        assert await client.revoke(lease) == 0
        async with client.lease(ttl=30), client.lock("l"), client.elect("e", b"me"):
            pass

        receipt = (await client.put(b"d", b"4", level="one")).receipt
        assert (await client.wait_receipt(receipt)).state == "committed"
        assert (await client.receipt(receipt)).state == "committed"
        assert await client.revision_at(datetime.fromtimestamp(0, UTC)) == 0

        event = await client.publish("s", {"f": "v"})
        followed = await anext(client.follow("s", after="0"))
        assert [each.id for each in await client.events("s", after="0")] == [followed.id] == [event]
        await client.add_group("s", "g")
        await client.move_group("s", "g", after="0")
        assert await client.acknowledge("s", "g", await client.consume("s", "g", "c")) == 1
        assert await client.delete_group("s", "g")
        await client.bound_stream("s", events=5)
        assert (await client.stream("s"))["events"] == (await client.streams())[0]["events"] == 1
        await client.delete_stream("s")

        await client.put_json("j", 1)
        assert await client.increment("j") == await client.get_json("j") == 2
        assert (await client.mirror("j"))[""] == await client.get_text("j") == "2"

        assert await client.compact(2) == 2
        assert await client.backup(io.BytesIO()) > 500
        assert await client.change_setting("leases_max", 5_000) == await client.settings()
        assert await client.job_queues(1) == []

        assert await client.restore([KeyPart(b"t/list", "list", [b"x"])]) == [None]
        assert [each.type async for each in client.list_keys("t/")] == ["list"]
        assert [part.elements async for part in client.dump("t/")] == [[b"x"]]
        assert (await client.count_keys("t/")).collections == len((await client.usage("t/")).largest) == 1
        await client.delete_keys("t/")
        assert [each async for each in client.list_keys("t/")] == []

        assert "kv_raft_term" in await client.metrics()
        assert len((await client.cluster()).members) == len((await client.cluster_document())["members"]) == 3
        await client.add_member("n4", f"{HOST}:{free_ports(1)[0]}")
        assert await client.remove_member("n4", force=True) == 0
        assert (await client.transfer_leader()).leader

        await client.add_role("r")
        await client.grant_permission("r", ["read"], start=b"a", end=b"b")
        assert await client.role("r") == (await client.roles())[0]
        await client.revoke_permission("r", ["read"], start=b"a", end=b"b")
        await client.add_user("u", "long enough")
        await client.grant_role("u", "r")
        assert await client.user("u") == (await client.users())[0]
        await client.revoke_role("u", "r")
        await client.set_password("u", "longer than that")
        await client.delete_role("r")
        await client.rotate_keys()

        await client.enable_auth("long enough")
        assert (await client.get_token("root", "long enough"))[1] == 900
        async with AsyncClient(cluster.endpoints, user="root", password="long enough") as root:
            assert (await root.auth_status())["user"] == "root"
            await root.delete_user("u")
            await root.disable_auth()
            await root.put(b"a", b"1", level="all")  # as above
        assert not (await client.auth_status())["enabled"]
        client.names |= {"delete_user", "disable_auth"}

        assert len(client.endpoints) == 3
        assert client.retries >= 0
        await client.close()

        assert public_methods(AsyncClient) - client.names == set()


IMPORTED_KEYS = 5_000


@pytest.mark.long
async def test_import_and_scan_survive_leader_failures(
    kv_cluster: ClusterFactory, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfdbinary: Captured
) -> None:
    cluster = kv_cluster(3)
    kv = Kv(cluster.endpoints, monkeypatch, capfdbinary)
    lines = tmp_path / "lines"
    lines.write_text("".join(f'{{"key": "k{number:06d}", "value": "{number}"}}\n' for number in range(IMPORTED_KEYS)))

    # Through a pipe, so that the import cannot end before the leader does.
    importing = kv.start("import", "-", "--timeout", "60", stdin=subprocess.PIPE)
    text = lines.read_text()
    assert importing.stdin is not None
    await asyncio.to_thread(importing.stdin.write, text[: len(text) // 2])
    await asyncio.to_thread(importing.stdin.flush)
    async with AsyncClient(cluster.endpoints, timeout_s=PATIENCE_S) as client:
        async with asyncio.timeout(PATIENCE_S):
            while (await client.range(prefix=b"k", limit=1)).count < IMPORTED_KEYS // 10:
                await asyncio.sleep(0.01)
        assert importing.poll() is None

        leader = cluster.wait_leader()
        cluster.kill(leader)
        (_, stderr), _ = await asyncio.gather(
            asyncio.to_thread(importing.communicate, text[len(text) // 2 :]), asyncio.to_thread(cluster.restart, leader)
        )
        assert importing.returncode == 0, stderr

        scanned: dict[bytes, bytes] = {}
        async for key, record in client.scan(prefix=b"k"):
            scanned[key] = record.value
            if len(scanned) == IMPORTED_KEYS // 2:
                killing = asyncio.create_task(asyncio.to_thread(restart_leader, cluster))
        await killing
        assert scanned == {b"k%06d" % number: b"%d" % number for number in range(IMPORTED_KEYS)}

    exporting = kv.start("export", str(tmp_path / "exported"), "--timeout", "60")
    while exporting.poll() is None and not list(tmp_path.glob("exported.*.partial")):
        await asyncio.sleep(0.005)
    await asyncio.to_thread(restart_leader, cluster)
    _, stderr = await asyncio.to_thread(exporting.communicate)
    assert exporting.returncode == 0, stderr
    assert (tmp_path / "exported").read_text() == lines.read_text()


def restart_leader(cluster: Cluster) -> None:
    """Kill the leader, and start it again."""
    leader = cluster.wait_leader()
    cluster.kill(leader)
    cluster.restart(leader)

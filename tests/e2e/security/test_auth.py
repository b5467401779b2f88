"""Users and permissions on a real cluster of three: the command line, the client, every node, a revocation, secrets."""

import asyncio
import json
import urllib.error
import urllib.request
from contextlib import suppress
from pathlib import Path

import pytest

from kvcluster.pytest_plugin import ClusterFactory
from kvcluster.supervisor import Cluster
from kvstore.client import AsyncClient, Client
from kvstore.errors import Forbidden, KvError, Unauthenticated
from kvstore.http.routes import ROUTES
from kvstore.node.recovery.new_cluster import verify
from kvstore.storage.disk import OsDisk
from tests.support.cli.kv_command import Captured, Kv
from tests.support.security.tokens import secret_encodings
from tests.support.steady import wait_for

ROOT_PASSWORD = "MARKER-root-password-5f1c"
APP_PASSWORD = "MARKER-app-password-77aa"


def test_auth_is_enabled_used_and_disabled(
    steady_cluster: ClusterFactory, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfdbinary: Captured
) -> None:
    cluster = steady_cluster(3, env={"KV_AUDIT_LOG": str(tmp_path / "audit.log"), "KV_LOG_LEVEL": "debug"})
    kv = Kv(cluster.endpoints, monkeypatch, capfdbinary)
    assert "disabled" in kv("auth", "status")
    kv("put", "other/1", "theirs")

    kv("auth", "enable", "--keep-password", code=4)
    kv("auth", "enable", "--new-password-file", "-", stdin=f"{ROOT_PASSWORD}\n")
    kv("get", "other/1", code=6)
    monkeypatch.setenv("KV_USER", "root")
    kv("get", "other/1", "--password-file", "-", stdin="a wrong one\n", code=6)
    monkeypatch.setenv("KV_PASSWORD", ROOT_PASSWORD)
    assert kv("get", "other/1") == "theirs"

    kv("user", "add", "app", "--new-password-file", "-", stdin=f"{APP_PASSWORD}\n")
    kv("role", "add", "apps")
    kv("role", "grant", "apps", "read,write,delete,watch,lease", "--prefix", "app/")
    kv("user", "grant", "app", "apps")
    assert "prefix app/" in kv("role", "show", "apps")
    assert json.loads(kv("user", "list", "-o", "json"))["users"][0] == {
        "name": "app",
        "password": True,
        "roles": ["apps"],
    }

    monkeypatch.delenv("KV_USER")
    monkeypatch.delenv("KV_PASSWORD")
    token = kv("token", "--user", "app", "--password-file", "-", stdin=f"{APP_PASSWORD}\n").strip()
    monkeypatch.setenv("KV_TOKEN", token)
    kv("put", "app/1", "mine")
    kv("put", "other/1", "mine", code=6)
    kv("get", "--prefix", "", code=6)
    assert "you are app" in kv("auth", "status")
    kv("user", "list", code=6)

    # Every node enforces the same permissions, and a revocation applies on all of them.
    with Client(cluster.endpoints, user="root", password=ROOT_PASSWORD) as root:
        root.put(b"other/2", b"", level="all")  # a node may refuse what a change allows until it has applied it
        for node in cluster.topology.nodes:
            with Client([node.http], token=token) as app:
                assert app.get_value(b"app/1") == b"mine"
                app.put(b"app/2", node.name.encode())
                with pytest.raises(Forbidden, match="read is not allowed on the key 'other/1'"):
                    app.get(b"other/1")
                with app.lease(ttl=60), app.lock("app/lock"):
                    pass

        # The token outlives every process; the leader's successor knows it.
        cluster.restart(cluster.topology.names[0])
        with Client([cluster.topology.nodes[0].http], token=token, timeout_s=20.0) as app:
            assert app.get_value(b"app/1") == b"mine"

        root.revoke_role("app", "apps")
        for node in cluster.topology.nodes:
            with Client([node.http], token=token) as app:
                with pytest.raises(Forbidden):
                    app.get(b"app/1")
                with pytest.raises(Forbidden):
                    app.put(b"app/1", b"late")

        root.set_password("app", "yet another one")
        for node in cluster.topology.nodes:
            with Client([node.http], token=token) as app, pytest.raises(Unauthenticated):
                app.get(b"app/1")
        assert root.get_value(b"app/1") == b"mine"

        digests = wait_for(lambda: member_digests(root))
        assert len(digests) == 1
        responses = all_get_responses(cluster, root.get_token("root", ROOT_PASSWORD)[0])
        root.disable_auth()
        root.put(b"other/2", b"", level="all")
    kv("get", "other/1")

    # Passwords and tokens are never stored; signing keys and hashes only in the nodes' data.
    kv("snapshot", "save", str(tmp_path / "backup"))
    auth = verify(OsDisk(), str(tmp_path / "backup"))[1].auth
    secrets = [each for _, key in auth.keys for each in secret_encodings(key)]
    secrets += [each for user in auth.users.values() for each in secret_encodings(user.password)]
    never_stored = [b"MARKER", token.encode(), token.rpartition(".")[2].encode()]

    log_count = 0
    for path in cluster.topology.directory.rglob("*"):
        if path.is_file():
            log_count += path.name == "log"
            may_hold_keys = "log" not in path.name
            content = b""
            with suppress(FileNotFoundError):  # the nodes are running, and replace files
                content = path.read_bytes()
            assert not [
                each for each in (never_stored if may_hold_keys else never_stored + secrets) if each in content
            ], path
    assert log_count == 3

    wait_for(lambda: (tmp_path / "audit.log").read_bytes().count(b"login") > 3)
    audit = (tmp_path / "audit.log").read_bytes()
    assert b"app/1" in audit

    metrics = [urllib.request.urlopen(f"{node.http}/metrics").read() for node in cluster.topology.nodes]
    # The output of `kv token` is the only place where a token may appear.
    outputs = [each for each in kv.output if each.strip() != token.encode()]
    assert len(outputs) == len(kv.output) - 1
    processes = filter(None, map(cluster.process, cluster.topology.names))
    arguments = [Path(f"/proc/{process.pid}/cmdline").read_bytes() for process in processes]
    assert sum(b"serve" in each and str(cluster.topology.directory).encode() in each for each in arguments) == 3
    assert len(responses) > 40

    for each in (audit, *metrics, *outputs, *responses, *arguments):
        assert not [secret for secret in never_stored + secrets if secret in each]


def member_digests(client: Client) -> set[str]:
    """The digests of all members at one index; empty if a member has reported none."""
    digests = [member.digest for member in client.cluster().members]
    return {digest["value"] for digest in digests if digest} if all(digests) else set()


def all_get_responses(cluster: Cluster, token: str) -> list[bytes]:
    """The responses that root gets from every node, on common debug paths and on the GET routes.

    Routes with path parameters, snapshot and watch are left out.
    """
    paths = [route.path for route in ROUTES if route.method == "GET" and "{" not in route.path]
    paths = [path for path in paths if path not in ("/v1/snapshot", "/v1/watch")]
    paths += ["/debug", "/debug/pprof", "/debug/vars", "/v1/debug", "/v1/auth/users/app", "/v1/auth/roles/apps", "/env"]
    responses = []
    for node in cluster.topology.nodes:
        for path in paths:
            request = urllib.request.Request(f"{node.http}{path}", headers={"Authorization": f"Bearer {token}"})
            try:
                with urllib.request.urlopen(request, timeout=10) as response:
                    responses.append(response.read())
            except urllib.error.HTTPError as refused:
                responses.append(refused.read())
    return responses


async def test_no_write_on_any_node_is_applied_after_a_revocation(steady_cluster: ClusterFactory) -> None:
    """Writers on every node write at full speed.

    Once the revocation is acknowledged, none of their writes may be applied at a later revision.
    """
    cluster = steady_cluster(3)
    async with AsyncClient(cluster.endpoints) as client:
        await client.enable_auth(ROOT_PASSWORD)

    async with AsyncClient(cluster.endpoints, user="root", password=ROOT_PASSWORD) as root:
        await root.add_role("writers")
        await root.grant_permission("writers", ["write"], prefix=b"w/")
        await root.add_user("w", APP_PASSWORD)
        await root.grant_role("w", "writers")
        token, _ = await root.get_token("w", APP_PASSWORD)
        await root.put(b"granted", b"", level="all")  # a node may refuse the token until it has applied the grant

        writers = [asyncio.create_task(write_until_forbidden(cluster, number, token)) for number in range(3)]
        async with asyncio.timeout(30):
            for number in range(3):
                while (await root.range(prefix=b"w/%d/" % number)).count < 20:
                    await asyncio.sleep(0.02)

        await root.revoke_role("w", "writers")
        mark = await root.put(b"mark", b"")
        assert mark.revision is not None
        acknowledged = await asyncio.gather(*writers)

        assert all(acknowledged)
        assert max(revision for revisions in acknowledged for revision in revisions) < mark.revision
        newest = max([record.mod_revision async for _, record in root.scan(prefix=b"w/")])
        assert newest < mark.revision


async def write_until_forbidden(cluster: Cluster, number: int, token: str) -> list[int]:
    """Write until a write is forbidden, and return the acknowledged revisions."""
    revisions: list[int] = []
    async with AsyncClient([cluster.topology.nodes[number].http], token=token, timeout_s=10.0) as client:
        for count in range(100_000):
            try:
                written = await client.put(b"w/%d/%d" % (number, count), b"x")
            except Forbidden:
                return revisions
            except KvError as error:
                if error.outcome != "not_applied":
                    raise
                continue
            assert written.revision is not None
            revisions.append(written.revision)
    raise AssertionError("it was never forbidden")

"""etcdctl, the standard client of etcd's operators, against the gRPC server."""

import asyncio
import json
import re
from pathlib import Path

import pytest

from tests.support.programs.etcdctl import ETCDCTL, AsyncEtcdctl
from tests.support.security.pki import Pki
from tests.support.servers.etcd_server import EtcdFixture

pytestmark = pytest.mark.skipif(ETCDCTL is None, reason="etcdctl is not here: cluster/install-extras.sh")


@pytest.fixture
def ctl(etcd: EtcdFixture) -> AsyncEtcdctl:
    return AsyncEtcdctl("{}:{}".format(*etcd.server.address))


async def test_key_commands_work(ctl: AsyncEtcdctl) -> None:
    assert await ctl("put", "a", "1") == "OK\n"
    assert await ctl("put", "ab", "2", "--prev-kv") == "OK\n"
    assert await ctl("get", "a", "--prefix") == "a\n1\nab\n2\n"

    document = json.loads(await ctl("get", "a", "-w", "json"))
    assert document["header"]["revision"] == 3
    assert document["kvs"] == [{"key": "YQ==", "create_revision": 2, "mod_revision": 2, "version": 1, "value": "MQ=="}]

    assert await ctl("txn", stdin='value("a") = "1"\n\nput a 3\nget ab\n\nget ab\n\n') == "SUCCESS\n\nOK\n\nab\n2\n"
    assert await ctl("del", "a", "--prefix") == "2\n"


async def test_etcdctl_recognizes_the_errors(ctl: AsyncEtcdctl) -> None:
    process = await ctl.start("get", "a", "--rev", "99")
    _, err = await process.communicate()
    assert process.returncode == 1
    assert err.endswith(b"Error: etcdserver: mvcc: required revision is a future revision\n")


async def test_watch_command_works(ctl: AsyncEtcdctl) -> None:
    await ctl("put", "w1", "1")
    watch = await ctl.start("watch", "w", "--prefix", "--prev-kv", "--rev", "2")
    assert watch.stdout is not None
    seen = [await watch.stdout.readline() for _ in range(3)]

    await ctl("put", "w1", "2")
    await ctl("del", "w1")
    seen += [await watch.stdout.readline() for _ in range(10)]
    watch.terminate()
    await watch.wait()

    assert b"".join(seen).split() == b"PUT w1 1 PUT w1 1 w1 2 DELETE w1 2 w1".split()


async def test_lease_commands_work(ctl: AsyncEtcdctl) -> None:
    lease = (await ctl("lease", "grant", "60")).split()[1]
    await ctl("put", "a", "1", f"--lease={lease}")
    assert await ctl("lease", "keep-alive", "--once", lease) == f"lease {lease} keepalived with TTL(60)\n"
    assert (await ctl("lease", "timetolive", lease, "--keys")).endswith("attached keys([a])\n")
    await ctl("lease", "revoke", lease)
    assert await ctl("get", "a") == ""


async def test_lock_and_elect_commands_work(ctl: AsyncEtcdctl) -> None:
    first = await ctl.start("lock", "name")
    assert first.stdout is not None
    assert re.fullmatch(rb"name/[0-9a-f]{16}\n", await first.stdout.readline())
    second = asyncio.create_task(ctl("lock", "name", "echo", "mine"))

    leader = await ctl.start("elect", "who", "me")
    assert leader.stdout is not None
    assert (await leader.stdout.readline()).startswith(b"who/")
    assert not second.done()

    first.terminate()
    assert await second == "mine\n"
    leader.terminate()
    await asyncio.gather(first.wait(), leader.wait())


async def test_auth_commands_work(ctl: AsyncEtcdctl) -> None:
    await ctl("user", "add", "root:a long password")
    assert await ctl("auth", "enable") == "Authentication Enabled\n"
    refused = await ctl.start("get", "a")
    assert b"user name is empty" in (await refused.communicate())[1]
    assert await ctl("--user=root:a long password", "put", "a", "1") == "OK\n"

    assert await ctl("--user=root:a long password", "auth", "disable") == "Authentication Disabled\n"
    assert await ctl("get", "a") == "a\n1\n"


async def test_members_and_their_state_are_shown(ctl: AsyncEtcdctl) -> None:
    second_row = (await ctl("member", "list")).splitlines()[1]
    _member_id, *cells = second_row.split(", ")
    assert cells == ["started", "n2", "http://n2:7071", "http://n2:2379", "false"]

    (document,) = json.loads(await ctl("endpoint", "status", "-w", "json"))
    assert document["Status"]["leader"] == document["Status"]["header"]["member_id"]


async def test_etcdctl_connects_over_tls_with_a_certificate(tmp_path: Path) -> None:
    pki = Pki(tmp_path / "pki")
    etcd = EtcdFixture(tls=pki.reloader("n1", client_auth="required"))
    await etcd.server.start()
    cert, key = pki.client("alice")
    ctl = AsyncEtcdctl(f"https://127.0.0.1:{etcd.server.address[1]}")
    files = (f"--cacert={pki.ca}", f"--cert={cert}", f"--key={key}")

    assert await ctl(*files, "put", "a", "1") == "OK\n"
    assert await ctl(*files, "get", "a") == "a\n1\n"
    await etcd.server.close()


async def test_backup_is_saved(etcd: EtcdFixture, ctl: AsyncEtcdctl, tmp_path: Path) -> None:
    etcd.store.backup_bytes = bytes(range(256)) * 1_000
    await ctl("snapshot", "save", str(tmp_path / "backup"))
    assert (tmp_path / "backup").read_bytes().startswith(etcd.store.backup_bytes)

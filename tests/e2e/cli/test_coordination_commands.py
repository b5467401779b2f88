"""`kv txn`, `watch`, `lease`, `lock`, `elect`, `compact` and related options of put, get and delete, on a cluster."""

import json
import signal
import socket
import sys

import pytest

from kvcluster.pytest_plugin import ClusterFactory
from tests.support.cli.kv_command import Captured, Kv


def test_data_commands_work_against_a_cluster(
    kv_cluster: ClusterFactory, monkeypatch: pytest.MonkeyPatch, capfdbinary: Captured
) -> None:
    cluster = kv_cluster(3)
    kv = Kv(cluster.topology.endpoints, monkeypatch, capfdbinary)
    kv("put", "color", "red", "--if-exists", code=1)
    first = kv.json("put", "color", "blue")["revision"]
    kv("put", "color", "green", "--if-exists")
    assert kv("get", "color", "--revision", str(first)) == "blue"

    output = kv("txn", stdin='value("color") = "green"\n\nput owner "me and you"\nget color\n\nget owner\n')
    assert output == f"succeeded, revision {first + 2}\nput owner, version 1\ncolor\tgreen\n"
    assert kv("txn", stdin="!exists(owner)\n\n\nget owner", code=1).startswith("failed")
    output = kv.json("txn", stdin='{"then": [{"op": "range", "prefix": ""}, {"op": "txn"}]}')
    assert (output["results"][0]["count"], output["results"][1]["succeeded"]) == (2, True)
    kv("txn", stdin="nonsense", code=2)

    lease = kv("lease", "grant", "60").strip()
    kv("put", "leased", "v", "--lease", lease)
    assert kv("lease", "list").split() == [lease]
    assert kv.json("lease", "show", lease)["keys"] == [{"key": "leased"}]
    assert kv.json("lease", "keep-alive", lease, "--once") == {"id": int(lease), "ttl_seconds": 60.0}
    assert kv("lease", "revoke", lease) == "revoked; 1 key deleted\n"
    kv("lease", "keep-alive", lease, "--once", code=1)

    assert kv("delete", "--prefix", "", "--dry-run").startswith("2 keys would be removed")
    assert kv.json("delete", "--start", "c", "--end", "d")["deleted"] == 1
    lines = kv("watch", "--prefix", "", "--from", str(first), "--limit", "4", "--previous").splitlines()
    assert lines == [
        f"{first}\tput\tcolor\tblue",
        f"{first + 1}\tput\tcolor\tgreen\t(was blue)",
        f"{first + 2}\tput\towner\tme and you",
        f"{first + 3}\tput\tleased\tv",
    ]

    kv("compact", str(first + 2))
    kv("get", "color", "--revision", str(first), code=7)
    kv("watch", "color", "--from", "1", code=7)

    watcher = kv.start("watch", "--prefix", "w/", "-o", "json")
    assert watcher.stderr is not None
    assert watcher.stdout is not None
    assert "watching from revision" in watcher.stderr.readline()

    cluster.kill(cluster.wait_leader())
    kv("put", "w/1", "x")
    event = json.loads(watcher.stdout.readline())
    assert (event["event"], event["key"], event["value_base64"]) == ("put", "w/1", "eA==")

    watcher.send_signal(signal.SIGINT)
    assert watcher.wait(20) == 130
    watcher.communicate()


@pytest.mark.long
def test_lock_and_elect_run_commands_and_handle_signals(
    kv_cluster: ClusterFactory, monkeypatch: pytest.MonkeyPatch, capfdbinary: Captured
) -> None:
    kv = Kv(kv_cluster(1).topology.endpoints, monkeypatch, capfdbinary)
    script = "import os, sys; print(os.environ['KV_LOCK_TOKEN'], os.environ['KV_LOCK_KEY']); sys.exit(7)"
    token, key = kv("lock", "l", "--wait", "0", "--", sys.executable, "-c", script, code=7).split()
    assert int(token) > 0
    assert key.startswith("l/")

    kv("lock", "l", code=2)
    kv("lock", "l", "--", "/nonexistent/program", code=127)  # as in a shell: not the program's own failure
    kv("lock", "l", "--", "/", code=126)

    lock_holder = kv.start("lock", "l", "--ttl", "9", "--", "sh", "-c", "echo held; exec sleep 600")
    assert lock_holder.stdout is not None
    assert lock_holder.stdout.readline() == "held\n"
    kv("lock", "l", "--wait", "0.2", "--", "true", code=4)
    holder = f"held by pid {lock_holder.pid} on {socket.gethostname()} (token "
    assert f"the lock is {holder}" in kv.output[-1].decode()

    lock_waiter = kv.start("lock", "l", "--", "echo", "mine")
    assert lock_waiter.stderr is not None
    assert holder in lock_waiter.stderr.readline()
    lock_waiter.terminate()
    lock_waiter.communicate(timeout=20)

    (lease,) = kv("lease", "list").split()
    kv("lease", "revoke", lease)
    _, stderr = lock_holder.communicate(timeout=30)
    assert lock_holder.returncode == 5
    assert "the lock is lost" in stderr

    script = "trap 'echo ended; exit 9' TERM; echo held; while :; do sleep 0.05; done"
    lock_holder = kv.start("lock", "l", "--ttl", "60", "--", "sh", "-c", script)
    assert lock_holder.stdout is not None
    assert lock_holder.stdout.readline() == "held\n"

    lock_holder.terminate()
    stdout, _ = lock_holder.communicate(timeout=20)
    # The command got the signal, and its exit code is passed on.
    assert (lock_holder.returncode, stdout) == (9, "ended\n")
    kv("lock", "l", "--wait", "5", "--", "true")  # the lock was released before its lease expired

    leader = kv.start("elect", "e", "me")
    assert leader.stdout is not None
    assert leader.stdout.readline().endswith("\tme\n")
    observer = kv.start("elect", "e", "--listen")
    assert observer.stdout is not None
    assert observer.stdout.readline().endswith("\tme\n")

    leader.send_signal(signal.SIGTERM)
    assert leader.wait(20) == 130
    assert observer.stdout.readline() == "no leader\n"

    observer.send_signal(signal.SIGINT)
    assert observer.wait(20) == 130
    for process in (leader, observer):
        process.communicate()

    assert kv("elect", "e", "other", "--", "sh", "-c", "exit 3", code=3) == ""

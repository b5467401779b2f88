"""Applications of etcd's client libraries. etcdctl stands for the Go client.

Each has the keys under /NAME/, and keeps a watch open, also while it is idle.
"""

from pathlib import Path

import pytest

from tests.support.programs.long_lived.deployment import LOCK_TTL_S
from tests.support.steady import PATIENCE_S

PROGRAMS = Path(__file__).with_name("etcd_programs")
ELECTION = "/etcdctl/election"
ROUND_KEY = f"{ELECTION}/round"


def start(deployment, request):
    installed = request.getfixturevalue("etcd_clients")
    if not (installed.node_modules / "etcd3").exists():
        pytest.skip("etcd3 for Node.js is not here: cluster/install-extras.sh --etcd-clients DIR, which needs npm")

    one_node = deployment.survivor.etcd
    all_nodes = ",".join(node.etcd for node in deployment.nodes)
    rounds = {"etcdctl": _start_etcdctl(deployment, ["watch", ROUND_KEY, "--rev", "1"])}
    for library, interpreter, file, endpoints in (
        ("aetcd", installed.python / "python", "aetcd_app.py", one_node),
        ("etcd3gw", installed.python / "python", "etcd3gw_app.py", one_node),
        ("etcetra", installed.etcetra / "python", "etcetra_app.py", one_node),
        ("patroni", installed.python / "python", "patroni_app.py", all_nodes),
        ("etcd3", "node", "etcd3_app.cjs", all_nodes),
    ):
        password = deployment.admit(library, "--keys", f"/{library}/")
        program = deployment.spawn(interpreter, PROGRAMS / file, endpoints, password, NODE_PATH=installed.node_modules)
        rounds[library] = program.run_round
    return rounds


def start_reconnecting(deployment, request):
    """The other Python libraries leave it to the application to log in or to watch again."""
    python = request.getfixturevalue("etcd_clients").python / "python"
    endpoints = ",".join(node.etcd for node in deployment.nodes)
    password = deployment.admit("patroni", "--keys", "/patroni/")
    return {"patroni": deployment.spawn(python, PROGRAMS / "patroni_app.py", endpoints, password).run_round}


def start_reconnecting_etcdctl(deployment):
    """`etcdctl watch` requires a leader, and so ends without a quorum. An observer takes its place."""
    return {"etcdctl": _start_etcdctl(deployment, ["elect", "--listen", ELECTION], ["--ttl", str(LOCK_TTL_S)])}


def _start_etcdctl(deployment, watch_arguments, lock_options=()):
    """One process watches, one holds a lock, and one waits for it."""
    password = deployment.admit("etcdctl", "--keys", "/etcdctl/")
    client = deployment.client("etcdctl", password)
    command = ["etcdctl", "--endpoints", ",".join(node.etcd for node in deployment.nodes)]
    command += ["--user", f"etcdctl:{password}", "--dial-timeout", f"{PATIENCE_S}s"]

    watcher = deployment.spawn(*command, *watch_arguments)
    lock_key = deployment.spawn(*command, "lock", *lock_options, "/etcdctl/lock").read_line()
    waiter = deployment.spawn(*command, "lock", *lock_options, "/etcdctl/lock")

    def run_round(number):
        client.put(ROUND_KEY, str(number))
        while watcher.read_line() != str(number):
            pass
        assert client.get(lock_key) is not None, "the lock is lost"
        assert waiter.process.poll() is None, "the waiter has exited"

    return run_round

"""Every consistency level works at every node of a cluster that has members of the previous release."""

from contextlib import ExitStack, suppress
from itertools import product

import pytest

from kvstore.client import Client
from kvstore.errors import KvError, LocalError
from kvstore.model.features import LEVEL
from tests.golden.releases.clients import HttpClient, wait_until
from tests.support.cluster.two_releases import old_and_new_cluster
from tests.support.releases import RELEASE_0_21

LEVELS = [("one", "all"), ("quorum", "all"), ("quorum", "quorum"), ("all", "one")]
"""The levels of a write, and of a read that must show it on any node."""


@pytest.mark.long
@pytest.mark.parametrize("upgraded", [["n1"], ["n1", "n2"]], ids=["one new", "two new"])
def test_reads_show_the_writes_of_members_of_another_version(tmp_path, upgraded):
    topology, old, new = old_and_new_cluster(RELEASE_0_21, tmp_path)
    clients = [Client([endpoint], timeout_s=30) for endpoint in topology.endpoints]

    try:
        for name in upgraded:
            new.start(name)
        old.up()

        for leader in ("n1", "n3"):
            clients[0].transfer_leader(leader)
            for number, (writer, reader, (write_level, read_level)) in enumerate(product(clients, clients, LEVELS)):
                writer.put(f"{leader}/{number}", "v", level=write_level)
                assert reader.get_text(f"{leader}/{number}", level=read_level) == "v"
    finally:
        for client in clients:
            client.close()
        new.down()


@pytest.mark.long
def test_pending_writes_survive_an_upgrade_and_yield_to_later_deletes(tmp_path):
    topology, old, new = old_and_new_cluster(RELEASE_0_21, tmp_path)
    with ExitStack() as stack:
        stack.callback(new.down)
        old.up()
        holder, other, _ = (stack.enter_context(Client([each], timeout_s=30)) for each in topology.endpoints)

        def leave_pending(cluster, *keys):
            """Stop all nodes, so that only n1 has the puts of `keys`, and start the others with the new version."""
            holder.put("ready", "", level="all")
            for name in ("n2", "n3"):
                cluster.stop(name)
            for key in keys:
                holder.put(key, "v", level="one")
            cluster.stop("n1")
            for name in ("n2", "n3"):
                new.start(name)
            wait_until(lambda: can_write(other, "quorum"), "a leader")

        def restart_holder(cluster):
            cluster.start("n1")
            wait_until(lambda: can_write(other, "all"), "the handoff")

        leave_pending(old, "k/from old to new")
        restart_holder(old)
        leave_pending(old, "k/across the upgrade")
        restart_holder(new)
        wait_until(lambda: HttpClient(topology.endpoints[1]).metric("kv_feature_level") == LEVEL, "the new level")

        leave_pending(new, "k/deleted", "k/kept")
        other.delete_range(prefix="k/deleted")
        restart_holder(new)
        assert [key for key, _ in other.scan("k/")] == [b"k/across the upgrade", b"k/from old to new", b"k/kept"]


def can_write(client, level):
    with suppress(KvError, LocalError):
        return client.put("ready", "", level=level)

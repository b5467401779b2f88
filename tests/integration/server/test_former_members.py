"""A restored cluster, and the members of its predecessor that still run: revisions, the alarm, clients and fencing."""

import asyncio
import random
from dataclasses import replace

import pytest
from click.testing import CliRunner

from kvcli.commands.member import unfence
from kvstore.client import AsyncClient, Tls
from kvstore.errors import CannotConnect, NotAVoter
from kvstore.node.base.directory import bootstrap_of
from kvstore.node.lineage import token_digest
from kvstore.node.recovery.new_cluster import restore
from kvstore.state.effects.new_cluster import REVISIONS_SKIPPED
from kvstore.storage.disk import OsDisk
from kvstore.tls import authority
from kvstore.transport.framing import Lineage
from tests.support.commands import ROOT
from tests.support.long_cases import long_except
from tests.support.servers.whole_nodes import configs_of, serving
from tests.support.steady import PATIENCE_S, eventually

BACKUP = str(ROOT / "tests" / "golden" / "releases" / "0.1.0" / "snapshot.kvsnap")
REPLACES_OLD = (token_digest("old"),)


class Site:
    """Makes the settings of clusters that share a CA."""

    def __init__(self, directory):
        self.directory = directory
        self.ca = str(authority.make_ca(directory).cert)

    def cluster(self, token, names, **settings):
        configs = []
        for config in configs_of(self.directory / token, names.split(), cluster_token=token):
            cert, key, *_ = authority.make_node(self.directory, config.name)
            configs.append(replace(config, tls_ca=self.ca, tls_cert=str(cert), tls_key=str(key), **settings))
        return configs

    def restored(self, token, names, **settings):
        configs = self.cluster(token, names, **settings)
        for config in configs:
            restore(OsDisk(), BACKUP, config.data_dir, bootstrap_of(config), random.Random(), without_auth=True)
        return configs

    def client(self, *servers):
        endpoints = ["https://{}:{}".format(*each._protocols["http"].address) for each in servers]
        return AsyncClient(endpoints, tls=Tls(self.ca), timeout_s=PATIENCE_S, sessions=False)


@pytest.fixture
def site(tmp_path, monkeypatch):
    monkeypatch.setattr("kvstore.node.lineage.FENCE_CHECK_S", 0.1)
    return Site(tmp_path)


def addresses(configs):
    return tuple((config.name, config.listen_peer) for config in configs)


def alarms(server, code):
    return {alarm.node: alarm.detail for alarm in server._node.alarms if alarm.code == code}


async def ready(*servers):
    await eventually(lambda: all(each._node.ready() is None for each in servers))


async def test_first_read_of_each_restore_is_above_all_earlier_revisions(site):
    last_revision = 2 * REVISIONS_SKIPPED
    for token, names in (("first", "a1 a2"), ("second", "b1")):
        async with serving(*site.restored(token, names)) as servers, site.client(*servers) as client:
            await eventually(lambda servers=servers: not servers[0]._node.unreachable())
            assert (await client.range(b"", limit=1)).revision > last_revision
            last_revision = (await client.put("k", "v", idempotency_key=token)).revision


async def test_former_members_stay_fenced_until_the_fence_is_lifted(site, monkeypatch):
    old = site.cluster("old", "a1 a2")
    new = site.restored("new", "b1", fence_tokens=REPLACES_OLD, fence_peers=addresses(old))
    async with serving(*old) as former, site.client(*former) as client:
        await ready(*former)
        await client.put("k", "kept", idempotency_key="k")

        async with serving(*new) as (successor,):
            await eventually(lambda: len(alarms(successor, "former_member")) == 2)
            assert "it is fenced" in alarms(successor, "former_member")["a1"]

    async with serving(*old) as former, site.client(*former) as client:
        for level in ("one", "quorum"):
            for request in (client.get("k", level=level), client.put("k", "lost", level=level)):
                with pytest.raises(NotAVoter, match="is fenced"):
                    await request

        assert [CliRunner().invoke(unfence, [each.data_dir]).exit_code for each in old] == [0, 0]
        await ready(*former)

        async with serving(*new) as (successor,):
            await eventually(lambda: "not fenced" in alarms(successor, "former_member").get("a1", ""))
            assert (await client.get("k", level="one")).value == b"kept"

            await asyncio.gather(*(each.close() for each in former))
            monkeypatch.setattr("kvstore.node.lineage.FORMER_MEMBER_SILENCE_S", 0.1)
            await eventually(lambda: not alarms(successor, "former_member"))


async def test_former_member_is_fenced_when_it_dials_a_host_that_was_restored(site):
    survivor, lost = site.cluster("old", "a1 a2")
    (other,) = site.cluster("new", "b1")
    common = {"cluster_token": "new", "fence_tokens": REPLACES_OLD}
    new = [
        replace(own, peers=dict(addresses([peer])), **common) for own, peer in ((survivor, other), (other, survivor))
    ]
    for config in new:
        restore(OsDisk(), BACKUP, config.data_dir, bootstrap_of(config), random.Random())

    async with serving(*new, lost) as (successor, _, former):
        await eventually(lambda: alarms(former, "fenced") and alarms(successor, "former_member"))


@pytest.mark.parametrize("case", ["rehearsal", "another cluster", "no majority", "not restored", "another CA"])
async def test_nothing_else_fences(site, tmp_path, monkeypatch, case):
    old, _ = site.cluster("old", "a1 a2")
    new, *_ = {
        "rehearsal": lambda: site.restored("new", "b1"),
        "another cluster": lambda: site.restored("new", "b1", fence_tokens=(token_digest("other"),)),
        "no majority": lambda: site.restored("new", "b1 b2", fence_tokens=REPLACES_OLD),
        "not restored": lambda: site.cluster("new", "b1", fence_tokens=REPLACES_OLD),
        "another CA": lambda: Site(tmp_path / "other").restored("new", "b1", fence_tokens=REPLACES_OLD),
    }[case]()

    async with serving(old, new) as (healthy, other):
        if case != "no majority":
            await ready(other)

        await other._node.engine._context.transport.probe("a1", old.listen_peer)
        if case != "another CA":
            await eventually(lambda: healthy._node.engine._context.transport.stats.handshakes_refused)

        guard = healthy._node.engine._context.transport._registry.other_clusters
        guard.on_contact("b1", Lineage(cluster_id="ab", began_ms=1, replaces=REPLACES_OLD), authenticated=False)
        assert healthy._node.fence.reason is None


@pytest.mark.parametrize("predecessor", long_except([Site.cluster, Site.restored], [Site.restored]))
async def test_client_does_not_go_back_but_accepts_a_newer_cluster(site, predecessor):
    async with serving(*predecessor(site, "old", "a1")) as (old,):
        await ready(old)
        async with serving(*site.restored("new", "b1")) as (new,), site.client(new, old) as client:
            await client.put("k", "new")

            listen = new._config.listen._replace(port=new._protocols["http"].address[1])
            await new.close()

            with pytest.raises(CannotConnect, match="older cluster"):
                await client.put("k", "lost", idempotency_key="k")
            assert old._node.machine.get(b"k") is None

            async with serving(*site.cluster("empty", "c1", listen=listen)) as (empty,):
                await ready(empty)
                assert (await client.put("k", "v")).revision == 1

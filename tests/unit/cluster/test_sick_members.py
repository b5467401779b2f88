"""The commands for hosts do not rely on a member that answers, but is outdated or cannot store."""

import asyncio
from contextlib import nullcontext

import pytest

from kvcluster import limits
from kvcluster.production import members
from kvcluster.production.directory import Directory
from kvcluster.production.installer import guards
from kvcluster.production.installer.probe import Probe, _Response
from kvcluster.production.installer.system import InstallError
from kvcluster.production.plan import new_plan
from kvstore.errors import NoQuorum
from kvstore.model.results import ClusterView, MemberView
from tests.support.cluster.model_hosts import ModelCluster, ModelSite

NAMES = ["kv1", "kv2", "kv3"]


class NodeClient:
    """A client of one node. The leader is kv2, and an outdated node has missed the addition of kv3."""

    def __init__(self, name, *, is_outdated):
        self.name = name
        self.is_outdated = is_outdated
        self.removed = []

    async def settings(self):
        if self.is_outdated:
            raise NoQuorum("no quorum", read=True)

    async def cluster(self):
        names = NAMES[:2] if self.is_outdated else NAMES
        rows = [
            MemberView(
                name,
                role="",
                voter=True,
                reachable=True,
                http=None,
                peer=f"{name}:8481",
                match_index=0,
                applied_index=0,
                intents_pending=0,
                digest=None,
            )
            for name in names
        ]
        return ClusterView(
            cluster_id="id", node=self.name, leader="kv2", term=1, commit_index=1, revision=1, members=rows, alarms=[]
        )

    async def users(self):
        return []

    async def remove_member(self, name, force):
        self.removed.append(name)


@pytest.mark.parametrize("outdated", [NAMES[:1], NAMES], ids=len)
def test_removal_is_not_skipped_because_an_outdated_node_lacks_the_member(tmp_path, outdated):
    directory = Directory.create(tmp_path / "cluster", new_plan(NAMES, protocols=[], ports={}, settings=[]))
    clients = {directory.plan.endpoint(name): NodeClient(name, is_outdated=name in outdated) for name in NAMES}
    directory.client = lambda _timeout_s, endpoints: nullcontext(clients[endpoints[0]])
    directory.write = lambda: None
    first = clients[directory.plan.endpoint("kv1")]
    has_quorum = outdated != NAMES

    with nullcontext() if has_quorum else pytest.raises(NoQuorum):
        asyncio.run(members.remove(directory, first, "kv3", force=False))

    assert (first.removed, [*directory.plan.members]) == ((["kv3"], NAMES[:2]) if has_quorum else ([], NAMES))


def test_installer_does_not_count_on_a_ready_member_that_cannot_store(monkeypatch):
    def get(_probe, name, _path):
        return _Response(200, {"KV-Unhealthy": "its disk is full"} if name == "kv3" else {}, "ok")

    monkeypatch.setattr(limits, "MAJORITY_WAIT_S", 0)
    monkeypatch.setattr(Probe, "_get", get)
    probe = Probe({"name": "kv1", "listen": "kv1:8480", "peers": [f"{name}={name}:8481" for name in NAMES]}, "")

    guards.check_majority("kv3", planned_size=3, voters=probe.members)
    with pytest.raises(InstallError, match=r"kv3 is unhealthy \(its disk is full"):
        guards.check_majority("kv1", planned_size=3, voters=probe.members)


def test_apply_does_not_count_on_a_ready_member_that_cannot_store(tmp_path, monkeypatch):
    def view_with_full_disk(cluster):
        view = healthy_view(cluster)
        return view._replace(members=[each._replace(writable=each.name != "kv3") for each in view.members])

    site = ModelSite(tmp_path / "cluster", monkeypatch)
    healthy_view = ModelCluster.view
    site.create(3)
    site.set("kv2:workers=1")
    monkeypatch.setattr(ModelCluster, "view", view_with_full_disk)

    assert site.apply("would take the majority away: kv3 is unhealthy") == ""

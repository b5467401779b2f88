"""A client discovers new members of its cluster, and never uses any other address."""

import asyncio
import json

import pytest

from kvstore import limits
from kvstore.client import AsyncClient
from kvstore.client._retry.discovery import DiscoveringTransport, Members
from kvstore.client.retry import Pacing
from kvstore.client.transport import NotSent, Reply
from kvstore.errors import CannotConnect, NoQuorum, Unauthenticated
from tests.support.fakes.scripted_transport import RECORD, problem


def address(name: str) -> str:
    return f"http://{name}:8480"


class FakeCluster:
    """A fake cluster. `nodes` maps addresses to node names. A non-member has a stale member list and no leader."""

    def __init__(self, *members: str) -> None:
        self.nodes: dict[str, str] = {}
        self.lists: dict[str, list[str]] = {}
        self.advertised: dict[str, str] = {}
        self.foreign: set[str] = set()
        self.cut_off: set[str] = set()
        self.requests: list[tuple[str, str]] = []
        self.refuses = False
        self.members: list[str] = []
        self.change(*members)

    def change(self, *members: str) -> None:
        self.nodes |= {address(name): name for name in members if name not in self.members}
        self.members = list(members)
        self.lists |= dict.fromkeys(members, self.members)

    async def send(self, endpoint, request, **_):
        self.requests.append((endpoint, request.path))
        name = self.nodes.get(endpoint)
        if name is None:
            raise NotSent("connection refused")
        if self.refuses:
            return problem(Unauthenticated("wrong password", read=True))

        serving = name in self.members and name not in self.cut_off
        if request.path != "/v1/cluster":
            return RECORD if serving else problem(NoQuorum("no majority", read=True))

        view = {"cluster_id": "other" if endpoint in self.foreign else "own", "node": name, "alarms": []}
        view |= {"leader": name if serving else None, "term": 1, "commit_index": 1, "revision": 1}
        view["members"] = [self.member(each) for each in self.lists[name]]
        return Reply(200, {}, json.dumps(view).encode())

    def member(self, name: str) -> dict:
        unknown = dict.fromkeys(("role", "reachable", "match_index", "applied_index", "intents_pending", "digest"))
        http = self.advertised.get(name, address(name))
        return unknown | {"name": name, "voter": True, "http": http, "peer": f"{name}:8481"}

    async def close(self) -> None:
        pass


class Application:
    def __init__(self, network: FakeCluster, *endpoints: str) -> None:
        self.network = network
        self.transport = DiscoveringTransport(network, Members(endpoints), credentials=None, now=lambda: 0.0)
        pacing = Pacing(now=lambda: 0.0, sleep=lambda _: asyncio.sleep(0))
        self.client = AsyncClient(endpoints, timeout_s=3600, transport=self.transport, pacing=pacing)

    async def served_by(self) -> str:
        await self.client.get("k")
        return next(endpoint for endpoint, path in reversed(self.network.requests) if path != "/v1/cluster")


@pytest.fixture(autouse=True)
def _no_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Disables request timeouts.

    The periodic refresh of members is disabled by tests/conftest.py, so these tests refresh explicitly.
    """
    monkeypatch.setattr(limits, "DISCOVERY_REQUEST_S_MAX", 3600.0)


async def after_members_joined(network: FakeCluster, *endpoints: str) -> Application:
    """An application that has seen n4 and n5 join, but has not yet seen the other members leave."""
    application = Application(network, *endpoints)
    await application.transport.refresh()
    network.change(*network.members, "n4", "n5")
    await application.transport.refresh()
    network.change("n4", "n5")
    return application


@pytest.mark.parametrize("old_nodes", ["stopped", "running"])
@pytest.mark.parametrize("given", [["n1"], ["n1", "n2", "n3"]], ids=["one endpoint", "every endpoint"])
async def test_no_request_fails_when_every_member_is_replaced(given, old_nodes, caplog) -> None:
    network = FakeCluster("n1", "n2", "n3")
    application = await after_members_joined(network, *map(address, given))
    if old_nodes == "stopped":
        network.nodes = {address(name): name for name in network.members}

    assert await application.served_by() in (address("n4"), address("n5"))
    assert "The member at http://n1:8480 has left the cluster; using http://n" in caplog.text

    network.change("n4", "n5", "n6")
    await application.transport.refresh()
    network.change("n6")
    assert await application.served_by() == address("n6")


async def test_failed_replacement_endpoint_is_replaced_too() -> None:
    network = FakeCluster("n1")
    application = await after_members_joined(network, address("n1"))

    del network.nodes[await application.served_by()]
    assert await application.served_by() == address("n5")

    del network.nodes[address("n5")]
    with pytest.raises(CannotConnect, match="http://n1:8480: replaced by http://n5:8480: connection refused"):
        await application.served_by()


async def test_a_member_that_is_down_or_cut_off_is_not_bypassed() -> None:
    network = FakeCluster("n1", "n2", "n3")
    network.nodes["http://proxy:80"] = "n2"
    pinned = Application(network, address("n1"))
    proxied = Application(network, "http://proxy:80")
    for application in (pinned, proxied):
        await application.transport.refresh()

    network.cut_off.add("n1")
    del network.nodes["http://proxy:80"]

    for application, error in ((pinned, NoQuorum), (proxied, CannotConnect)):
        with pytest.raises(error):
            await application.served_by()
        await application.transport.refresh()
        with pytest.raises(error):
            await application.served_by()


async def test_given_endpoint_is_reused_once_it_reaches_a_member() -> None:
    network = FakeCluster("n1")
    network.nodes["http://proxy:80"] = "n1"
    application = await after_members_joined(network, "http://proxy:80")
    assert await application.served_by() == address("n4")

    network.nodes["http://proxy:80"] = "n5"
    network.foreign.add("http://proxy:80")
    await application.transport.refresh()
    assert await application.served_by() == address("n4")

    network.foreign.clear()
    await application.transport.refresh()
    assert await application.served_by() == "http://proxy:80"


@pytest.mark.parametrize("wrong_node", ["another cluster", "another member"])
async def test_address_of_wrong_cluster_or_member_is_not_used(wrong_node: str) -> None:
    network = FakeCluster("n1")
    application = await after_members_joined(network, address("n1"))
    if wrong_node == "another cluster":
        network.foreign.add(address("n4"))
    else:
        network.nodes[address("n4")] = "n5"

    assert await application.served_by() == address("n5")


@pytest.mark.parametrize(
    ("given", "advertised", "contacted"),
    [
        ("http://n1:8480", "http://0.0.0.0:9000", "http://n4:9000"),
        ("http://n1:8480", "http://[::]:9000", "http://n4:9000"),
        ("http://n1:8480", "http://[fd00::4]:9000", "http://[fd00::4]:9000"),
        ("http://localhost:8480", "http://127.0.0.1:9000", "http://127.0.0.1:9000"),
        ("http://n1:8480", "http://127.0.0.1:9000", None),
        ("https://n1:8480", "http://n4:8480", None),
        ("http://n1:8480", "http://n4:port", None),
        ("http://n1:8480", None, None),
    ],
)
async def test_only_plausible_advertised_addresses_are_contacted(given, advertised, contacted) -> None:
    network = FakeCluster("n1", "n4")
    network.nodes = {given: "n1"}
    network.advertised = {"n1": given, "n4": advertised}
    application = Application(network, given)
    network.cut_off.add("n1")

    await application.transport.refresh()

    others_contacted = {endpoint for endpoint, _ in network.requests} - {given}
    assert others_contacted == (set() if contacted is None else {contacted})


async def let_background_refreshes_run() -> None:
    """Yields for long enough that a timer with an interval of 0 refreshes the members several times."""
    for _ in range(20):
        await asyncio.sleep(0)


@pytest.mark.parametrize("end", ["closed", "credentials refused"])
async def test_timer_refreshes_members_after_the_first_response(end: str, monkeypatch) -> None:
    monkeypatch.setattr(limits, "DISCOVERY_S_MIN", 0.0)
    network = FakeCluster("n1")
    application = Application(network, address("n1"))
    assert network.requests == []

    await application.served_by()
    await let_background_refreshes_run()

    if end == "closed":
        await application.client.close()
    else:
        network.refuses = True
    await let_background_refreshes_run()

    refreshes = network.requests.count((address("n1"), "/v1/cluster"))
    await let_background_refreshes_run()
    assert network.requests.count((address("n1"), "/v1/cluster")) == refreshes > 1


async def test_refreshes_resume_once_the_credentials_are_accepted_again(monkeypatch) -> None:
    monkeypatch.setattr(limits, "DISCOVERY_S_MIN", 0.0)
    network = FakeCluster("n1")
    application = Application(network, address("n1"))

    for refuses in (False, True, False):
        network.refuses = refuses
        network.requests.clear()
        if not refuses:
            await application.served_by()
        await let_background_refreshes_run()

    assert (address("n1"), "/v1/cluster") in network.requests
    await application.client.close()


async def test_replacements_are_spread_over_the_new_members() -> None:
    application = await after_members_joined(FakeCluster("n1", "n2"), address("n1"), address("n2"))
    await application.transport.refresh()
    assert set(application.transport._members.replacements.values()) == {address("n4"), address("n5")}

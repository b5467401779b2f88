"""Which instances the registry returns (kvfleet.registry.registry), and its DNS interface."""

import asyncio
import socket

import pytest
from dnslib import EDNS0, QTYPE, RCODE, DNSQuestion, DNSRecord

from kvfleet import limits
from kvfleet.registry.dns import DnsResponder, DnsServer
from kvfleet.registry.registry import Registry
from kvfleet.registry.rows import HealthState, HealthStatus, Host, HostInstances, ServiceInstance

HEALTHY = HealthStatus(HealthState.HEALTHY)
UNHEALTHY = HealthStatus(HealthState.UNHEALTHY)


class Clock:
    now = 0.0

    def __call__(self) -> float:
        return self.now


def host(number: int) -> Host:
    return Host(f"10.0.0.{number}", f"agent-{number}", version="1", started_at_ms=0)


def instance(number: int, health: HealthStatus = HEALTHY, **more: object) -> ServiceInstance:
    return ServiceInstance(
        f"shop-{number}", "shop", f"10.0.0.{number}", port=8000, created_at_ms=1, health_status=health, **more
    )


class FakeFleet:
    """Hosts h1 to hN with an instance of shop each."""

    def __init__(self, count: int) -> None:
        self.clock = Clock()
        self.registry = Registry(self.clock)
        self.hosts = {f"h{number}": host(number) for number in range(1, count + 1)}
        self.instances = {f"h{number}": HostInstances((instance(number),)) for number in range(1, count + 1)}
        self.revision = 1
        self.publish(*self.hosts)

    def publish(self, *changed: str) -> None:
        self.revision += 1
        self.registry.update(self.hosts, self.instances, self.revision, changed)

    def silence(self, *numbers: int) -> None:
        for number in numbers:
            del self.hosts[f"h{number}"]
            self.publish(f"h{number}")

    def healthy(self) -> list[str]:
        return [each.host_name for each in self.registry.service("shop").healthy]


def test_indexes_keep_growing_after_a_restore_and_fit_a_double() -> None:
    fleet = FakeFleet(2)
    before = fleet.registry.index
    fleet.revision = 20 * 366 * 86_400 * 10**6  # the microseconds of twenty years
    fleet.silence(1)
    assert before < fleet.registry.index < 2**53


def test_instance_is_listed_while_healthy_and_its_host_reports() -> None:
    fleet = FakeFleet(4)
    assert fleet.healthy() == ["h1", "h2", "h3", "h4"]

    fleet.instances["h2"] = HostInstances((instance(2, UNHEALTHY),))
    fleet.instances["h3"] = HostInstances((instance(3, maintenance="disk"),))
    fleet.publish("h2", "h3")
    assert fleet.healthy() == ["h1", "h4"]

    fleet.silence(4)
    assert fleet.healthy() == ["h1"]
    assert [each.host_name for each in fleet.registry.service("shop").instances] == ["h1", "h2", "h3", "h4"]

    fleet.hosts["h4"] = host(4)
    fleet.publish("h4")
    assert fleet.healthy() == ["h1", "h4"]


def test_silent_agents_remove_at_most_half_of_a_service() -> None:
    fleet = FakeFleet(9)
    for number in range(3, 10):
        fleet.instances[f"h{number}"] = HostInstances(())
        fleet.publish(f"h{number}")

    fleet.silence(1)
    assert fleet.healthy() == ["h2"]  # half is left

    fleet.silence(2)
    assert fleet.healthy() == ["h1", "h2"]
    assert [each.connected for each in fleet.registry.service("shop").healthy] == [False, False]


def test_nothing_is_removed_when_a_third_of_hosts_are_silent() -> None:
    fleet = FakeFleet(6)
    fleet.silence(1)
    assert (fleet.healthy(), fleet.registry.widespread_outage) == (["h2", "h3", "h4", "h5", "h6"], False)

    fleet.silence(2)
    assert (fleet.healthy(), fleet.registry.widespread_outage) == (["h1", "h2", "h3", "h4", "h5", "h6"], True)

    fleet.clock.now += limits.FLEET_HOST_EXPIRY_S
    assert fleet.registry.expire_silent_hosts() == []

    fleet.hosts["h2"] = host(2)
    fleet.publish("h2")
    assert (fleet.registry.widespread_outage, fleet.registry.expire_silent_hosts()) == (False, ["h1"])
    assert [each.host_name for each in fleet.registry.service("shop").instances] == ["h2", "h3", "h4", "h5", "h6"]


async def test_waiter_wakes_only_for_its_own_service() -> None:
    fleet = FakeFleet(3)
    index = fleet.registry.service("shop").index
    shop = asyncio.create_task(fleet.registry.wait("shop", index, timeout_s=60))
    news = asyncio.create_task(fleet.registry.wait("news", 0, timeout_s=60))
    await asyncio.sleep(0)

    fleet.publish("h1")  # nothing has changed
    assert fleet.registry.service("shop").index == index

    fleet.silence(3)
    await shop
    assert fleet.registry.service("shop").index > index
    assert not news.done()
    news.cancel()


def resolve(responder: DnsResponder, name: str, kind: str, *, udp: bool = True, edns: int = 0) -> DNSRecord:
    query = DNSRecord(q=DNSQuestion(name, getattr(QTYPE, kind)), ar=[EDNS0(udp_len=edns)] if edns else [])
    response = responder.answer(bytes(query.pack()), udp=udp)
    assert response is not None
    assert not udp or len(response) <= (edns or 512)
    return DNSRecord.parse(response)


def test_dns_returns_shuffled_addresses_and_ports_with_short_ttl() -> None:
    responder = DnsResponder(FakeFleet(4).registry, "consul")
    seen = set()
    for _ in range(50):
        response = resolve(responder, "shop.service.consul", "A")
        seen.add(tuple(str(each.rdata) for each in response.rr))
        assert {each.ttl for each in response.rr} == {0}
    assert {tuple(sorted(each)) for each in seen} == {("10.0.0.1", "10.0.0.2", "10.0.0.3", "10.0.0.4")}
    assert len(seen) > 1

    response = resolve(responder, "_shop._tcp.service.consul", "SRV")
    assert {(each.rdata.port, str(each.rdata.target)) for each in response.rr} == {
        (8000, f"0a00000{number}.addr.consul.") for number in range(1, 5)
    }
    assert {str(each.rdata) for each in response.ar} == {f"10.0.0.{number}" for number in range(1, 5)}

    assert str(resolve(responder, "0a000002.addr.consul", "A").rr[0].rdata) == "10.0.0.2"
    assert str(resolve(responder, "h3.node.consul", "A").rr[0].rdata) == "10.0.0.3"


def test_dns_distinguishes_missing_names_from_foreign_names() -> None:
    fleet = FakeFleet(1)
    responder = DnsResponder(fleet.registry, "consul")
    assert resolve(responder, "news.service.consul", "A").header.rcode == RCODE.NXDOMAIN
    assert resolve(responder, "www.example.com", "A").header.rcode == RCODE.REFUSED

    ipv6 = resolve(responder, "shop.service.consul", "AAAA")
    assert (ipv6.header.rcode, ipv6.rr, len(ipv6.auth)) == (RCODE.NOERROR, [], 1)

    fleet.instances["h1"] = HostInstances((instance(1, UNHEALTHY),))
    fleet.publish("h1")
    empty = resolve(responder, "shop.service.consul", "A")  # the service exists, but has no healthy instance
    assert (empty.header.rcode, empty.rr) == (RCODE.NOERROR, [])


def test_dns_truncates_large_replies_and_serves_them_over_tcp() -> None:
    fleet = FakeFleet(1)
    fleet.instances["h1"] = HostInstances(tuple(instance(number) for number in range(1, 101)))
    fleet.publish("h1")
    responder = DnsResponder(fleet.registry, "consul")

    short = resolve(responder, "shop.service.consul", "A")
    assert (short.header.tc, str(short.q.qname), len(short.rr)) == (1, "shop.service.consul.", 29)

    subsets = set()
    for _ in range(10):
        truncated = resolve(responder, "_shop._tcp.service.consul", "SRV", edns=1232)
        *addresses, options = truncated.ar
        assert (truncated.header.tc, len(truncated.rr), options.rtype) == (1, 18, QTYPE.OPT)
        assert {each.rdata.target for each in truncated.rr} == {each.rname for each in addresses}
        subsets.add(frozenset(str(each.rdata) for each in truncated.rr))
    assert len(subsets) == 1

    assert len(resolve(responder, "shop.service.consul", "A", udp=False).rr) == 100


@pytest.mark.parametrize(
    "packet", [b"", b"\0", b"\xff" * 600, bytes(12)], ids=["empty", "one byte", "garbage", "only a header"]
)
def test_dns_ignores_packets_that_are_not_queries(packet: bytes) -> None:
    assert DnsResponder(FakeFleet(1).registry, "consul").answer(packet, udp=True) is None


def test_dns_resolves_consul_style_names() -> None:
    fleet = FakeFleet(1)
    named = ServiceInstance("db-1", "db", "db.example", port=5432, created_at_ms=1, health_status=HEALTHY)
    fleet.hosts["web.example"] = host(9)
    fleet.instances["h1"] = HostInstances((instance(1, tags=("v1.2", "blue"), weight=7), named))
    fleet.publish("h1", "web.example")
    responder = DnsResponder(fleet.registry, "consul", "fra")

    for name in (
        "shop.service.fra",
        "v1.2.shop.service",
        "_shop._blue.service",
        "_shop._tcp",
        "_shop._tcp.service.fra",
    ):
        assert [each.rdata.weight for each in resolve(responder, f"{name}.consul", "SRV").rr] == [7], name

    assert str(resolve(responder, "web.example.node.fra.consul", "A").rr[0].rdata) == "10.0.0.9"
    assert resolve(responder, "shop.service.dc2.consul", "A").header.rcode == RCODE.NXDOMAIN
    assert resolve(responder, "service.consul", "A").header.rcode == RCODE.NOERROR
    assert str(resolve(responder, "db.service.consul", "SRV").rr[0].rdata) == "1 1 5432 db.example."
    assert str(resolve(responder, "db.service.consul", "A").rr[0].rdata) == "db.example."


def test_dns_fails_instead_of_denying_names_until_the_store_is_reached() -> None:
    responder = DnsResponder(FakeFleet(1).registry, "consul", has_registry=lambda: False)
    assert resolve(responder, "news.service.consul", "A").header.rcode == RCODE.SERVFAIL
    assert len(resolve(responder, "shop.service.consul", "A").rr) == 1


async def test_dns_responds_from_the_address_that_was_queried() -> None:
    server = DnsServer(DnsResponder(FakeFleet(1).registry, "consul"))
    loop = asyncio.get_running_loop()
    port = await server.start("0.0.0.0", 0)

    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as client:
        client.sendto(DNSRecord.question("shop.service.consul").pack(), ("127.0.0.2", port))
        _, sender = await asyncio.wait_for(loop.sock_recvfrom(client, 512), 60)
    await server.close()

    assert sender == ("127.0.0.2", port)


def test_agents_agree_on_change_indices_and_a_new_agent_reuses_none() -> None:
    own, other, new = (Registry(Clock()) for _ in range(3))
    hosts = {"h1": host(1)}
    placed = {"h1": HostInstances((instance(1),))}
    for each in (own, other):
        each.update(hosts, {}, 5, hosts)

    own.update(hosts, placed, 5, hosts)  # before the store has it
    early = own.service("shop").index
    for each in (own, other):
        each.update(hosts, placed, 6, hosts)
    assert early < own.service("shop").index == other.service("shop").index

    many = tuple(ServiceInstance("a", f"s{number}", "10.0.0.1", port=1, created_at_ms=1) for number in range(60))
    other.update(hosts, {"h1": HostInstances(many)}, 7, hosts)
    new.update(hosts, placed, 8, hosts)
    assert new.service("shop").index > other.index


def test_dns_repeats_the_address_for_each_instance_on_one_host() -> None:
    fleet = FakeFleet(1)
    instances = (
        ServiceInstance(f"shop-{n}", "shop", "10.0.0.1", 8000 + n, created_at_ms=1, health_status=HEALTHY)
        for n in range(9)
    )
    fleet.instances["h1"] = HostInstances(tuple(instances))
    fleet.publish("h1")

    response = resolve(DnsResponder(fleet.registry, "consul"), "_shop._tcp.service.consul", "SRV")
    assert [str(each.rdata) for each in response.ar] == ["10.0.0.1"] * len(response.rr) == ["10.0.0.1"] * 8

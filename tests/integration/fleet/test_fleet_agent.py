"""Host agents, their health checks and their in-memory registries, against the real HTTP server."""

import asyncio
import errno
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest

from kvfleet import limits
from kvfleet.registry.agent import Agent
from kvfleet.registry.checks import HealthChecker
from kvfleet.registry.rows import Check, HealthState, ServiceInstance, edit_instance, instances_table
from kvstore.client import AsyncClient
from kvstore.errors import BadRequest, Forbidden, KvError, NotFound, StreamFull
from tests.support.fleet.in_process_hosts import client, wait_until_connected
from tests.support.steady import eventually

__all__ = ["client"]

FAST_CHECK = Check(tcp=True, interval_s=0.1, timeout_s=60.0, rise=1, fall=2)


def instance(name: str, port: int, **more: object) -> ServiceInstance:
    return ServiceInstance(f"{name}-{port}", name, "127.0.0.1", port, created_at_ms=0, **{"check": FAST_CHECK} | more)


@pytest.fixture
async def agents(client: AsyncClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Callable]:
    monkeypatch.setattr(limits, "FLEET_PUBLISH_S_MIN", 0.01)
    started: list[Agent] = []

    async def start(name: str) -> Agent:
        agent = Agent(client, tmp_path / name, name=name, address="127.0.0.1")
        await agent.start()
        started.append(agent)
        await wait_until_connected(agent)
        return agent

    yield start
    for agent in started:
        await agent.stop()


@pytest.fixture
async def listening_port() -> AsyncIterator[int]:
    server = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0)
    async with server:
        yield server.sockets[0].getsockname()[1]


async def test_registered_instance_is_visible_on_other_hosts_once_healthy(
    agents: Callable, listening_port: int
) -> None:
    one = await agents("one")
    other = await agents("other")
    await one.register(instance("shop", listening_port))
    await eventually(lambda: len(other.registry.service("shop").healthy) == 1 and "one" in other.registry.hosts)
    (found,) = other.registry.service("shop").healthy
    assert (found.host_name, found.connected, found.instance.port) == ("one", True, listening_port)
    assert other.registry.names() == ["shop"]

    await one.register(instance("shop", port=1))  # nothing listens there
    await eventually(lambda: len(other.registry.service("shop").instances) == 2)
    assert [each.instance.port for each in other.registry.service("shop").healthy] == [listening_port]
    bad = next(each.instance for each in other.registry.service("shop").instances if each.instance.port == 1)
    await eventually(lambda: one.instances[1].health_status.status is HealthState.UNHEALTHY)
    assert one.instances[1].health_status.error_message == "nothing listens at 127.0.0.1:1"

    await one.deregister(bad.id)
    await eventually(lambda: len(other.registry.service("shop").instances) == 1)
    with pytest.raises(NotFound):
        await one.deregister(bad.id)


async def test_service_listening_only_on_loopback_is_reported(
    listening_port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvfleet.registry.checks._LOOPBACK_CONNECT_TIMEOUT_S", 60.0)
    checker = HealthChecker()
    elsewhere = msgspec.structs.replace(instance("shop", listening_port), host="127.0.0.2")
    expected = (
        f"listens at 127.0.0.1:{listening_port} alone, which other hosts do not reach, "
        f"and not at 127.0.0.2:{listening_port}"
    )
    assert await checker.run_check(elsewhere) == expected


async def test_instance_changes_are_published_once(agents: Callable, client: AsyncClient) -> None:
    one = await agents("one")
    other = await agents("other")
    shop = instance("shop", port=1, check=Check(ttl_s=60.0, rise=1, fall=1))
    await one.register(shop)

    for problem, healthy in ((None, 1), ("full", 0), (None, 1)):
        one.beat(shop.id, problem)
        await eventually(lambda healthy=healthy: len(other.registry.service("shop").healthy) == healthy)
    await one.maintain(shop.id, "moving")  # not a health event
    await eventually(lambda: other.registry.service("shop").healthy == ())
    await one.register(shop)  # nor is this

    await one.stop()
    restarted = await agents("one")
    await restarted.register(instance("news", port=1, check=shop.check))
    await eventually(lambda: len(other.registry.service("news").instances) == 1)
    await edit_instance(client, "one", "news-1", lambda _: None)
    await eventually(lambda: len(restarted.instances) == 1)
    await restarted.deregister(shop.id)
    await eventually(lambda: other.registry.names() == [])

    events = await client.events("services", after="0")
    published = [(event.text("instance"), event.text("type"), event.text("reason")) for event in events]
    assert published == [
        ("shop-1", "service.registered", "none"),
        ("shop-1", "service.healthy", "none"),
        ("shop-1", "service.unhealthy", "full"),
        ("shop-1", "service.healthy", "none"),
        ("news-1", "service.registered", "none"),
        ("news-1", "service.deregistered", "none"),
        ("shop-1", "service.deregistered", "none"),
    ]
    stream = await client.stream("services")
    assert (stream["bounds"]["events"], stream["bounds"]["discard"]) == (10_000, True)


@pytest.mark.parametrize("refusal", [Forbidden, StreamFull])
async def test_registry_works_when_the_store_refuses_events(
    agents: Callable, client: AsyncClient, listening_port: int, monkeypatch: pytest.MonkeyPatch, refusal: type[KvError]
) -> None:
    stream_mock = AsyncMock(side_effect=refusal("cannot publish events"))
    monkeypatch.setattr(client, "stream", stream_mock)
    one = await agents("one")
    other = await agents("other")

    await one.register(instance("shop", listening_port))
    await eventually(lambda: len(other.registry.service("shop").healthy) == 1)
    await one.deregister(f"shop-{listening_port}")
    await eventually(lambda: not other.registry.service("shop").instances)
    assert (one.problems, stream_mock.await_count) == ({}, 1)


async def test_instance_changes_are_published_beyond_the_event_limit_of_one_write(agents: Callable) -> None:
    one = await agents("one")
    other = await agents("other")
    await asyncio.gather(*(one.register(instance("shop", 1 + each, check=Check())) for each in range(200)))
    await eventually(lambda: len(other.registry.service("shop").healthy) == 200)


async def test_temporarily_full_disk_stops_nothing(
    agents: Callable, listening_port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    one = await agents("one")
    other = await agents("other")
    shop = await one.register(instance("shop", listening_port))
    await eventually(lambda: len(other.registry.service("shop").healthy) == 1)

    with monkeypatch.context() as patch:
        patch.setattr(
            "kvfleet.registry.agent.write_atomically", Mock(side_effect=OSError(errno.ENOSPC, "the disk is full"))
        )
        one.record_exit(shop.id, "its process has ended")
        await eventually(lambda: "the disk is full" in str(one.problems))

    await one.deregister(shop.id)
    await eventually(lambda: not other.registry.service("shop").instances and not one.problems)


async def test_agent_restart_is_invisible_to_other_hosts(
    agents: Callable, client: AsyncClient, listening_port: int
) -> None:
    one = await agents("one")
    other = await agents("other")
    await one.register(instance("shop", listening_port))
    await eventually(lambda: len(other.registry.service("shop").healthy) == 1)
    await eventually(lambda: "one" in other.registry.hosts)
    index = other.registry.index
    leases = await client.leases()

    await one.stop()
    restarted = await agents("one")
    await eventually(lambda: restarted.registry.names() == ["shop"] and not restarted.problems)
    assert [each.id for each in restarted.instances] == [f"shop-{listening_port}"]

    await restarted.register(instance("shop", listening_port))  # as its service does when it starts
    await asyncio.sleep(0.1)
    assert (other.registry.index, await client.leases()) == (index, leases)


async def test_deregistration_and_maintenance_by_others_persist(
    agents: Callable, client: AsyncClient, listening_port: int
) -> None:
    one = await agents("one")
    await one.register(instance("shop", listening_port))
    await one.register(instance("news", listening_port))
    await eventually(lambda: one.is_published)
    table = instances_table(client)

    def edit(row: object) -> object:
        news, _ = row.instances
        return msgspec.structs.replace(row, instances=(msgspec.structs.replace(news, maintenance="moving"),))

    await one.stop()
    await table.update("one", edit)
    restarted = await agents("one")
    await eventually(lambda: len(restarted.instances) == 1)
    assert [(each.service_name, each.maintenance) for each in restarted.instances] == [("news", "moving")]
    await eventually(lambda: restarted.registry.service("news").healthy == ())

    await restarted.maintain(f"news-{listening_port}", "")
    await eventually(lambda: len(restarted.registry.service("news").healthy) == 1)


async def test_emptied_store_is_repopulated(agents: Callable, client: AsyncClient, listening_port: int) -> None:
    one = await agents("one")
    await one.register(instance("shop", listening_port))
    await eventually(lambda: one.is_published)

    await one.stop()
    await client.delete_range(prefix="fleet/")
    await agents("one")
    other = await agents("other")
    await eventually(lambda: other.registry.names() == ["shop"] and "one" in other.registry.hosts)


async def test_second_agent_with_the_same_name_does_not_displace_the_first(
    agents: Callable, client: AsyncClient, tmp_path: Path, listening_port: int
) -> None:
    one = await agents("one")
    await one.register(instance("shop", listening_port))
    await eventually(lambda: one.is_published)

    duplicate = Agent(client, tmp_path / "elsewhere", name="one", address="127.0.0.2")
    await duplicate.start()
    try:
        await eventually(lambda: bool(duplicate.problems))
        assert duplicate.problems["_renew_lease"].startswith("another agent named one is alive at 127.0.0.1: give")
        assert one.registry.names() == ["shop"]
        with pytest.raises(BadRequest, match="another agent named one is alive"):
            await duplicate.register(instance("news", listening_port))
    finally:
        await duplicate.stop()


@pytest.mark.parametrize(
    ("invalid", "message"),
    [
        pytest.param(instance("Shop", port=80), "is not the name of a service", id="name"),
        pytest.param(instance("shop", port=0), "0 is not a port", id="port"),
        pytest.param(
            instance("shop", port=80, check=Check(http="up")), "is not a path of the service itself", id="path"
        ),
        pytest.param(
            instance("shop", port=80, check=Check(http="/up", tcp=True)),
            "a check may have only one of http, tcp",
            id="two checks",
        ),
        pytest.param(
            instance("shop", port=80, check=Check(command=("true",))),
            "check is allowed only in the agent's configuration file",
            id="command check",
        ),
        pytest.param(
            msgspec.structs.replace(instance("shop", port=80), host="192.0.2.1"),
            "192.0.2.1 is not an address of this host",
            id="foreign address",
        ),
        pytest.param(
            msgspec.structs.replace(instance("shop", port=80), host="a" * 70),
            "a is not an address of this host",
            id="long host name",
        ),
    ],
)
async def test_invalid_registration_is_refused(agents: Callable, invalid: ServiceInstance, message: str) -> None:
    agent = await agents("one")
    with pytest.raises(BadRequest, match=message):
        await agent.register(invalid)
    assert agent.instances == []


async def test_reregistered_instance_stays_in_service(agents: Callable, listening_port: int) -> None:
    one = await agents("one")
    other = await agents("other")
    shop = instance("shop", listening_port)
    await one.register(shop)
    await eventually(lambda: len(other.registry.service("shop").healthy) == 1)
    healthy_counts: list[int] = []
    other._instance_rows.on_change(lambda _: healthy_counts.append(len(other.registry.service("shop").healthy)))

    for tags in (("blue",), ("green",)):
        await one.register(msgspec.structs.replace(shop, tags=tags, metadata={"route": "/"}, weight=7))
        await eventually(lambda tags=tags: other.registry.service("shop").instances[0].instance.tags == tags)

    # A different check, which has no result at first and then passes.
    await one.register(msgspec.structs.replace(shop, check=Check(ttl_s=60.0)))
    await eventually(lambda: other.registry.service("shop").instances[0].instance.check.kind == "ttl")
    one.beat(shop.id)
    assert one.instances[0].health_status.status is HealthState.HEALTHY
    assert set(healthy_counts) == {1}

    # A failing check takes the instance out of service as usual, and a passing one restores it immediately.
    await one.register(msgspec.structs.replace(shop, check=Check(http="/nowhere", interval_s=0.1, fall=2)))
    await eventually(lambda: other.registry.service("shop").healthy == ())
    await one.register(msgspec.structs.replace(shop, check=Check(tcp=True, interval_s=60.0, rise=5)))
    await eventually(lambda: len(other.registry.service("shop").healthy) == 1)


async def test_failure_in_one_agent_task_is_reported_and_stops_nothing(
    agents: Callable, listening_port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    one = await agents("one")
    other = await agents("other")
    with monkeypatch.context() as patch:
        patch.setattr(one, "_instances_row", Mock(side_effect=ZeroDivisionError))
        await one.register(instance("shop", listening_port))
        await eventually(lambda: one.problems.get("_publish") == "internal error in the agent: ZeroDivisionError")

    await one.register(instance("news", listening_port))
    await eventually(lambda: other.registry.names() == ["news", "shop"])


async def test_heartbeats_keep_an_instance_healthy_until_they_stop(agents: Callable) -> None:
    agent = await agents("one")
    worker = instance("worker", port=9, check=Check(ttl_s=0.3))
    await agent.register(worker)
    agent.beat(worker.id)
    assert agent.instances[0].health_status.status is HealthState.HEALTHY

    await eventually(lambda: agent.instances[0].health_status.status is HealthState.UNHEALTHY)
    assert agent.instances[0].health_status.error_message == "no heartbeat for 0.3 s"


async def test_failed_check_command_reports_its_exit_code_and_output(agents: Callable) -> None:
    agent = await agents("one")
    check = Check(command=("sh", "-c", "echo full; exit 3"), timeout_s=60.0)
    await agent.register(instance("job", port=9, check=check), trusted=True)
    await eventually(lambda: agent.instances[0].health_status.status is HealthState.UNHEALTHY)
    assert agent.instances[0].health_status.error_message == "sh ended with 3: full"

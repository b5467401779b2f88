"""SENTINEL, ROLE and the channel +switch-master (https://redis.io/docs/latest/develop/reference/sentinel-clients/)."""

from collections.abc import Awaitable, Callable
from hashlib import sha1
from typing import Final, cast

from kvstore.model.membership import majority
from kvstore.redis.channels import Message
from kvstore.redis.command import Client, Command, Services, Session, upper
from kvstore.redis.sentinel import SWITCH_MASTER, Instance, Sentinel
from kvstore.redis.wire.error_replies import CommandError, wrong_number
from kvstore.redis.wire.replies import NIL_ARRAY, Push, Reply, Simple


def run_id(member: str) -> str:
    """A member's id in the form that Redis uses."""
    return sha1(member.encode(), usedforsecurity=False).hexdigest()


def _host_and_port(session: Session, instance: Instance) -> list[str]:
    """For a node that listens on every interface, the host is the one at which this client has reached it."""
    host = session.local_address.rpartition(":")[0] if instance.address.is_wildcard else instance.address.host
    return [host, str(instance.address.port)]


def _fields(client: Client, name: str, instance: Instance, flags: str) -> dict[str, str]:
    host, port = _host_and_port(client.session, instance)
    return {"name": name, "ip": host, "port": port, "runid": run_id(instance.name), "flags": flags}


def _master_fields(client: Client, name: str, master: Instance | None) -> dict[str, str]:
    sentinel = client.services.sentinel
    flags = "s_down,o_down,master,disconnected" if master is None else "master"
    return _fields(client, name, master or sentinel.last_master or sentinel.myself, flags) | {
        "role-reported": "master",
        "config-epoch": str(sentinel.consensus.term),
        "num-slaves": "0",
        "num-other-sentinels": str(len(sentinel.others())),
        "quorum": str(majority(len(sentinel.consensus.configuration.voters))),
    }


def _known_name(sentinel: Sentinel, written: bytes) -> str:
    name = written.decode(errors="replace")
    if name not in sentinel.names:
        raise CommandError(f"No such master with that name; redis_master_names has {', '.join(sentinel.names)}")
    return name


async def _master_address(client: Client, name: bytes) -> Reply:
    sentinel = client.services.sentinel
    master = await sentinel.elected_master() if name.decode(errors="replace") in sentinel.names else None
    return NIL_ARRAY if master is None else _host_and_port(client.session, master)


async def _master(client: Client, name: bytes) -> Reply:
    sentinel = client.services.sentinel
    return _master_fields(client, _known_name(sentinel, name), await sentinel.elected_master())


async def _masters(client: Client) -> Reply:
    master = await client.services.sentinel.elected_master()
    return [_master_fields(client, name, master) for name in client.services.sentinel.names]


async def _sentinels(client: Client, name: bytes) -> Reply:
    _known_name(client.services.sentinel, name)
    return [
        _fields(client, run_id(each.name), each, "sentinel" if each.connected else "s_down,sentinel,disconnected")
        for each in client.services.sentinel.others()
    ]


async def _replicas(client: Client, name: bytes) -> Reply:
    """There are none: every node accepts writes. Clients then read from the master."""
    _known_name(client.services.sentinel, name)
    return []


async def _check_quorum(client: Client, name: bytes) -> Reply:
    _known_name(client.services.sentinel, name)
    voters = [member for member in (await client.services.store.cluster()).members if member.voter]
    usable = sum(member.reachable and member.ready is not False for member in voters)
    if usable < majority(len(voters)):
        raise CommandError(f"{usable} usable Sentinels. Not enough available Sentinels to reach a majority", "NOQUORUM")
    return Simple(b"OK %d usable Sentinels. Quorum and failover authorization can be reached" % usable)


async def _my_id(client: Client) -> Reply:
    return run_id(client.services.sentinel.consensus.name)


_SUBCOMMANDS: Final[dict[str, tuple[int, Callable[..., Awaitable[Reply]]]]] = {
    "GET-MASTER-ADDR-BY-NAME": (1, _master_address),
    "MASTER": (1, _master),
    "MASTERS": (0, _masters),
    "SENTINELS": (1, _sentinels),
    "REPLICAS": (1, _replicas),
    "SLAVES": (1, _replicas),
    "CKQUORUM": (1, _check_quorum),
    "MYID": (0, _my_id),
}
"""Each with its number of arguments."""


async def sentinel_(client: Client, arguments: list[bytes]) -> Reply:
    """SENTINEL subcommand [name]"""
    name = upper(arguments[1][:64])
    if name not in _SUBCOMMANDS:
        raise CommandError(f"SENTINEL {name} is not supported: members and leadership are changed with kv member")
    count, subcommand = _SUBCOMMANDS[name]
    if len(arguments) != 2 + count:
        raise wrong_number(f"sentinel|{name.lower()}")
    return await subcommand(client, *arguments[2:])


def role(client: Client, arguments: list[bytes]) -> Reply:
    """ROLE"""
    return ["master", client.services.store.machine.applied_index, []]


def publish_switch(services: Services, old: Instance, new: Instance) -> None:
    """Send +switch-master to this node's subscribers. Every node does so itself; nothing goes through the log."""
    for subscriber in list(services.channels.by_channel.get(SWITCH_MASTER, ())):
        session = cast(Client, subscriber).session
        for name in services.sentinel.names:
            message = " ".join((name, *_host_and_port(session, old), *_host_and_port(session, new)))
            subscriber.deliver(Message(Push([b"message", SWITCH_MASTER, message])))


COMMANDS: Final = (
    Command(
        "SENTINEL",
        -2,
        (0, 0, 0),
        ("noscript", "loading", "stale"),
        "sentinel",
        "2.8.4",
        f"{', '.join(_SUBCOMMANDS)}.",
        "See Failover.",
        served=sentinel_,
        needs="known",
    ),
    Command(
        "ROLE",
        1,
        (0, 0, 0),
        ("noscript", "loading", "stale", "fast"),
        "server",
        "2.8.12",
        "The role, and the applied log index as the offset.",
        "`master` at every node, because every node accepts writes.",
        local=role,
        needs="known",
    ),
)

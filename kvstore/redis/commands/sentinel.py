"""SENTINEL, ROLE and the text of events (https://redis.io/docs/latest/develop/reference/sentinel-clients/)."""

from collections.abc import Awaitable, Callable
from hashlib import sha1
from typing import Final, cast

from kvstore.model.member_health import unhealthy_members
from kvstore.model.membership import majority
from kvstore.redis.command import Client, Command, Services, Session, upper
from kvstore.redis.commands.rows import NO_KEYS
from kvstore.redis.sentinel import NEW_EPOCH, ODOWN, SWITCH_MASTER, Event, Instance, Sentinel
from kvstore.redis.wire.error_replies import CommandError, wrong_number
from kvstore.redis.wire.replies import NIL_ARRAY, Reply, Simple


def run_id(member: str) -> str:
    """A member's id in the form that Redis uses."""
    return sha1(member.encode(), usedforsecurity=False).hexdigest()


def _host_and_port(session: Session, instance: Instance) -> list[str]:
    """For a node that listens on every interface, the host is the one at which this client has reached it."""
    host = instance.address.host
    if instance.address.is_wildcard:
        host, _, _ = session.local_address.rpartition(":")
    return [host, str(instance.address.port)]


def _as_sentinel(session: Session, member: Instance) -> Instance | None:
    """`member` at the kind of port that this client uses for discovery; None if it has no such port."""
    if not session.on_sentinel_port:
        return member
    return None if member.sentinel_address is None else member._replace(address=member.sentinel_address)


def _other_sentinels(client: Client) -> list[Instance]:
    others = (_as_sentinel(client.session, member) for member in client.services.sentinel.others())
    return [other for other in others if other is not None]


def _fields(client: Client, name: str, instance: Instance, flags: str) -> dict[str, str]:
    host, port = _host_and_port(client.session, instance)
    return {"name": name, "ip": host, "port": port, "runid": run_id(instance.name), "flags": flags}


def _master_fields(client: Client, name: str, master: Instance | None) -> dict[str, str]:
    sentinel = client.services.sentinel
    flags = "s_down,o_down,master,disconnected" if master is None else "master"
    reported_master = master or sentinel.last_master or sentinel.myself  # the reply always needs an address
    return _fields(client, name, reported_master, flags) | {
        "role-reported": "master",
        "config-epoch": str(sentinel.consensus.term),
        "num-slaves": "0",
        "num-other-sentinels": str(len(_other_sentinels(client))),
        "quorum": str(majority(len(sentinel.consensus.configuration.voters))),
    }


def _known_name(sentinel: Sentinel, written: bytes) -> str:
    """Decode the name of a master. Raises CommandError unless it is one of the configured names."""
    name = written.decode(errors="replace")
    if name not in sentinel.names:
        raise CommandError(f"No such master with that name; redis_master_names has {', '.join(sentinel.names)}")
    return name


async def _master_address(client: Client, name: bytes) -> Reply:
    sentinel = client.services.sentinel
    if name.decode(errors="replace") not in sentinel.names:
        return NIL_ARRAY
    master = await sentinel.elected_master()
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
        _fields(client, run_id(other.name), other, "sentinel" if other.connected else "s_down,sentinel,disconnected")
        for other in _other_sentinels(client)
    ]


async def _replicas(client: Client, name: bytes) -> Reply:
    """There are none: every node accepts writes. Clients then read from the master."""
    _known_name(client.services.sentinel, name)
    return []


async def _check_quorum(client: Client, name: bytes) -> Reply:
    _known_name(client.services.sentinel, name)
    view = await client.services.store.cluster()
    voters = {member.name for member in view.members if member.voter}
    usable = len(voters - unhealthy_members(view).keys())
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
"""For each subcommand, its number of arguments and its function."""


async def sentinel_(client: Client, arguments: list[bytes]) -> Reply:
    """SENTINEL subcommand [name]"""
    name = upper(arguments[1][:64])  # shortened, because the error repeats it
    if name not in _SUBCOMMANDS:
        raise CommandError(f"SENTINEL {name} is not supported: members and leadership are changed with kv member")
    count, subcommand = _SUBCOMMANDS[name]
    if len(arguments) != 2 + count:
        raise wrong_number(f"sentinel|{name.lower()}")
    return await subcommand(client, *arguments[2:])


def role(client: Client, arguments: list[bytes]) -> Reply:
    """ROLE"""
    if client.session.on_sentinel_port:
        return ["sentinel", list(client.services.sentinel.names)]
    return ["master", client.services.store.machine.applied_index, []]


async def info_section(client: Client) -> dict[str, object]:
    """The section Sentinel of INFO."""
    sentinel = client.services.sentinel
    master = sentinel.master()
    address = ":".join(_host_and_port(client.session, master or sentinel.last_master or sentinel.myself))
    status = "odown" if master is None else "ok"
    count = len(_other_sentinels(client)) + 1  # including this node

    section: dict[str, object] = {"sentinel_masters": len(sentinel.names)}
    for number, name in enumerate(sentinel.names):
        section[f"master{number}"] = f"name={name},status={status},address={address},slaves=0,sentinels={count}"
    return section


def publish_event(services: Services, event: Event) -> None:
    """Send an event to the subscribers of this process."""
    services.sentinel_events.publish(event.channel, lambda subscriber: _messages(cast(Client, subscriber), event))


def _messages(client: Client, event: Event) -> list[str]:
    """An event as Redis Sentinel writes it, once for each name of the master."""
    names = client.services.sentinel.names
    consensus = client.services.sentinel.consensus

    def address(instance: Instance) -> str:
        return " ".join(_host_and_port(client.session, instance))

    if event.sentinel is not None:
        other = _as_sentinel(client.session, event.sentinel)
        if other is None:
            return []
        return [f"sentinel {run_id(other.name)} {address(other)} @ {name} {address(event.master)}" for name in names]
    if event.channel == NEW_EPOCH:
        return [str(consensus.term)]
    if event.channel == SWITCH_MASTER and event.new_master is not None:
        return [f"{name} {address(event.master)} {address(event.new_master)}" for name in names]

    quorum = majority(len(consensus.configuration.voters))
    votes = f" #quorum {quorum}/{quorum}" if event.channel == ODOWN else ""
    return [f"master {name} {address(event.master)}{votes}" for name in names]


SENTINEL_PORT_COMMANDS: Final = frozenset(
    ("AUTH", "CLIENT", "COMMAND", "ECHO", "HELLO", "INFO", "PING", "QUIT", "RESET", "ROLE", "SENTINEL")
) | {"SUBSCRIBE", "PSUBSCRIBE", "UNSUBSCRIBE", "PUNSUBSCRIBE"}

COMMANDS: Final = (
    Command(
        "SENTINEL",
        -2,
        NO_KEYS,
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
        NO_KEYS,
        ("noscript", "loading", "stale", "fast"),
        "server",
        "2.8.12",
        "The role, and the applied log index as the offset.",
        "`master` at every node, because every node accepts writes; `sentinel` on the Sentinel port.",
        local=role,
        needs="known",
    ),
)

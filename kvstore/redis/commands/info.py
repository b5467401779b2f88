"""INFO: the fields that client libraries and redis_exporter read. A field without a true value is left out."""

import os
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Final

from kvstore import __version__, limits
from kvstore.model.settings import EVICT_ANY, EVICT_VOLATILE, database_bytes_max, eviction_setting_name
from kvstore.redis.command import Client, upper
from kvstore.redis.commands.connection import REDIS_VERSION
from kvstore.redis.commands.databases import count_keys
from kvstore.redis.commands.sentinel import info_section, run_id
from kvstore.redis.wire.replies import Reply, Text

_Section = dict[str, object]


async def info(client: Client, arguments: list[bytes]) -> Reply:
    """INFO [section...]"""
    requested = {upper(argument).lower() for argument in arguments[1:]}  # `upper` also decodes
    wants_all = not requested or not requested.isdisjoint(("default", "all", "everything"))
    available = _SENTINEL_SECTIONS if client.session.on_sentinel_port else SECTIONS

    sections = []
    for title, fields_of in available.items():
        if wants_all or title.lower() in requested:
            fields = await fields_of(client)
            sections.append(f"# {title}\r\n" + "".join(f"{key}:{value}\r\n" for key, value in fields.items()))
    return Text("\r\n".join(sections))


async def _server(client: Client) -> _Section:
    services = client.services
    up_s = int(services.loop.time() - services.since_s)
    return {
        "redis_version": REDIS_VERSION,
        "redis_mode": client.session.mode,
        "kvstore_version": __version__,
        "process_id": os.getpid(),
        "run_id": run_id(services.store.name),
        "tcp_port": services.sentinel_port if client.session.on_sentinel_port else services.port,
        "server_time_usec": services.store.host_clock.wall_us(),
        "uptime_in_seconds": up_s,
        "uptime_in_days": up_s // 86_400,
    }


async def _clients(client: Client) -> _Section:
    sessions = client.services.peers.sessions()
    return {
        "connected_clients": len(sessions),
        "maxclients": limits.REDIS_CONNECTIONS_MAX,
        "blocked_clients": client.services.blocked_clients,
        "pubsub_clients": sum(bool(session.subscriptions) for session in sessions),
    }


def _sizes(name: str, size: int) -> _Section:
    return {name: size, f"{name}_human": f"{size / (1 << 20):.2f}M"}


def _resident() -> _Section:
    """The resident memory of this process. Only Linux reports it."""
    try:
        with open("/proc/self/statm") as statm:
            resident_pages = int(statm.read().split()[1])
            return _sizes("used_memory_rss", resident_pages * os.sysconf("SC_PAGE_SIZE"))
    except OSError:
        return {}


def eviction_policy(client: Client) -> str:
    """The policy of the selected database, by its name in Redis. Job libraries warn unless it is `noeviction`."""
    settings = client.services.store.machine.settings
    database = client.session.database
    if not settings.get(database_bytes_max(database)):
        return "noeviction"
    policy = settings.get(eviction_setting_name(database), 0)
    return {EVICT_VOLATILE: "volatile-lru", EVICT_ANY: "allkeys-lru"}.get(policy, "noeviction")


async def _memory(client: Client) -> _Section:
    store = client.services.store
    return {
        **_sizes("used_memory", store.machine.contents.data_bytes()),
        **_resident(),
        **_sizes("maxmemory", store.data_bytes_max),
        "maxmemory_policy": eviction_policy(client),
    }


async def _persistence(client: Client) -> _Section:
    """ioredis holds back its commands while `loading` is 1. The journal is what Redis calls an append-only file."""
    can_serve = client.services.authenticator.not_ready() is None
    return {"loading": 0 if can_serve else 1, "aof_enabled": 1}


async def _stats(client: Client) -> _Section:
    services = client.services
    return {
        "total_connections_received": services.connections_total,
        "rejected_connections": services.refused_total,
        "total_commands_processed": services.meter.total,
        "total_error_replies": _errors(client).total(),
        "expired_keys": services.store.machine.deadlines.expired_total,
        "evicted_keys": services.store.machine.deadlines.evicted_total,
        "pubsub_channels": len(services.channels.by_channel),
        "pubsub_patterns": len(services.channels.by_pattern),
    }


async def _replication(client: Client) -> _Section:
    """Every node takes writes, so each is a master to a Redis client. The leader is in fields of our own."""
    view = await client.services.store.cluster()
    return {
        "role": "master",
        "connected_slaves": 0,
        "master_repl_offset": client.services.store.machine.applied_index,
        "kv_node": view.node,
        "kv_leader": view.leader or "",
        "kv_term": view.term,
        "kv_commit_index": view.commit_index,
        "kv_revision": view.revision,
        "kv_members": len(view.members),
        "kv_members_reachable": sum(member.reachable for member in view.members),
    }


async def _cpu(client: Client) -> _Section:
    times = os.times()
    return {"used_cpu_sys": f"{times.system:.6f}", "used_cpu_user": f"{times.user:.6f}"}


def _errors(client: Client) -> Counter[str]:
    counts: Counter[str] = Counter()
    for (_, outcome), count in client.services.meter.counts.items():
        if outcome != "ok":
            counts[outcome] += int(count)
    return counts


async def _errorstats(client: Client) -> _Section:
    return {f"errorstat_{prefix}": f"count={count}" for prefix, count in sorted(_errors(client).items())}


async def _cluster(client: Client) -> _Section:
    return {"cluster_enabled": 0}


async def _keyspace(client: Client) -> _Section:
    """As this node has applied it. redis_exporter reads the first three fields by their position."""
    machine = client.services.store.machine
    now_ms = client.services.store.clock_ms()

    section: _Section = {}
    for database in range(limits.REDIS_DATABASES):
        key_count = count_keys(machine, database)
        if not key_count:
            continue
        expiring = machine.deadlines.key_count_in(database)
        mean_ttl_ms = machine.deadlines.mean_remaining_ms(database, now_ms)
        size_field = f",bytes={machine.contents.database_bytes(database)}" if database else ""
        section[f"db{database}"] = f"keys={key_count},expires={expiring},avg_ttl={mean_ttl_ms}{size_field}"
    return section


SECTIONS: Final[dict[str, Callable[[Client], Awaitable[_Section]]]] = {
    "Server": _server,
    "Clients": _clients,
    "Memory": _memory,
    "Persistence": _persistence,
    "Stats": _stats,
    "Replication": _replication,
    "CPU": _cpu,
    "Errorstats": _errorstats,
    "Cluster": _cluster,
    "Keyspace": _keyspace,
}
_SENTINEL_SECTIONS: Final = {
    **{title: SECTIONS[title] for title in ("Server", "Clients", "Stats", "CPU")},
    "Sentinel": info_section,
}

"""Requests that the manual promises to refuse. No workload notices a guard that is missing, because none tries it."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Mapping
from contextlib import asynccontextmanager, suppress
from typing import Any, Final

from kvcluster.supervisor import NotReady
from kvjepsen.checking.probes import GUARDS, Outcome
from kvjepsen.nemesis.fault import READY_S_MAX, Fault, FaultContext, Injection
from kvjepsen.run.capabilities import Requirement
from kvjepsen.run.observer import in_thread
from kvstore import errors, limits
from kvstore.client import AsyncClient, txn
from kvstore.client.transport import Request
from kvstore.errors import KvError, LocalError
from kvstore.model.membership import majority

_CHANGE_S_MAX: Final = 2 * limits.TIMEOUT_MS_DEFAULT / 1_000  # longer than a leader works on a forwarded change
_UNSERVABLE_S_MAX: Final = 1.0  # the client retries such a request until its time is up
_CONNECTIONS: Final = 8
_LEASE_S: Final = 60
_STALENESS_MS: Final = 100
_STRANGER: Final = "stranger"

Refusal = type[KvError]
Attempts = Mapping[str, tuple[Awaitable[Any], Refusal]]
"""By its description, each request and the error that refuses it."""


async def demand_refusals(context: FaultContext, node: str, attempts: Attempts) -> list[Outcome]:
    """Make all `attempts` at once, and record their outcomes as those of `node`."""

    async def attempt(what: str, request: Awaitable[Any], refusal: Refusal) -> Outcome:
        outcome: Outcome = "broken"
        try:
            await request
        except refusal:
            outcome = "held"
        except (KvError, LocalError) as error:
            outcome = "undecided"
            what += f": {type(error).__name__}"
        context.record_probe(node, GUARDS, what, outcome)
        return outcome

    return await asyncio.gather(*(attempt(what, *attempted) for what, attempted in attempts.items()))


class Guards(Fault):
    """Tries what must always be refused. Then cuts off a voter, and tries what must be refused because of that."""

    name = "guards"
    title = "a node is cut off, and requests are made that must be refused, such as its removal"
    needs = frozenset({Requirement.PROCESSES, Requirement.LINKS})
    nodes_min = 3
    probes = (GUARDS,)

    @asynccontextmanager
    async def inject(self, context: FaultContext) -> AsyncIterator[Injection]:
        target = await context.leader_or_random_node()
        node = context.rng.choice(context.others(target))
        key = f"{context.new_prefix()}key"

        async with context.client_of([node], READY_S_MAX) as client:
            await try_writes(context, client, node)
            lease = await context.insist(lambda: client.grant(_LEASE_S))

            async with context.cut_off([target]) as links:
                yield Injection([target], duration_s=0.0, cut_links=links)

                # From here on, whatever `target` says about this key or this lease is outdated.
                written = await context.insist(lambda: client.put(key, b""))
                await context.insist(lambda: _revoke(client, lease))
                await asyncio.sleep(2 * _STALENESS_MS / 1_000)

                async with asyncio.TaskGroup() as group:
                    group.create_task(_try_without_majority(context, target, key, lease, written.revision))
                    group.create_task(_try_level_all(context, node, key))
                    outcomes = await _try_changes_of_members(context, client, node, target)
                if "broken" in outcomes:
                    raise NotReady("the cluster made a change of its members that it had to refuse")


async def try_writes(context: FaultContext, client: AsyncClient, node: str) -> None:
    """Try the writes that a healthy cluster refuses, through `client` at `node`."""
    with suppress(KvError, LocalError):  # without the keys, leases and events that they need, they are left out
        await _try_keys(context, client, node)
    with suppress(KvError, LocalError):
        await _try_streams(context, client, node)


async def _try_keys(context: FaultContext, client: AsyncClient, node: str) -> None:
    prefix = context.new_prefix()
    key = f"{prefix}key"
    absent = f"{prefix}absent"
    old = (await client.put(key, b"old")).revision
    await client.put(key, b"kept", idempotency_key=key)
    live = await client.grant(_LEASE_S)
    revoked = await client.grant(_LEASE_S)
    await client.revoke(revoked)

    def send(method: str, path: str, query: str, headers: dict[str, str]) -> Awaitable[Any]:
        """Bypasses the checks of the client, which would refuse the request before a node could."""
        return client._send(Request(method, path, query, headers, None, write=True), None)

    unmet = errors.PreconditionFailed
    path = f"/v1/kv/{key}"
    attempts: Attempts = {
        "a put if absent, of a key that exists": (client.put(key, b"", if_absent=True), unmet),
        "the same with a time to live": (client.put(key, b"", if_absent=True, ttl=_LEASE_S), unmet),
        "the same with a lease": (client.put(key, b"", if_absent=True, lease=live), unmet),
        "a put if it exists, of an absent key": (client.put(absent, b"", if_exists=True), unmet),
        "a put at an old revision": (client.put(key, b"", if_revision=old), unmet),
        "a delete at an old revision": (client.delete(key, if_revision=old), unmet),
        "a put with a revoked lease": (client.put(key, b"", lease=revoked), errors.LeaseNotFound),
        "a transaction with a revoked lease": (
            client.txn((), [txn.Put(absent, b""), txn.Put(key, b"", revoked)]),
            errors.LeaseNotFound,
        ),
        "a keepalive of a revoked lease": (_keep_alive(client, revoked), errors.LeaseNotFound),
        "another write with a used idempotency key": (
            client.put(key, b"other", idempotency_key=key),
            errors.IdempotencyConflict,
        ),
        "a transaction that changes a key twice": (
            client.txn((), [txn.Put(key, b""), txn.Delete(key)]),
            errors.BadRequest,
        ),
        "a put at ONE with a condition": (send("PUT", path, "level=one", {"If-None-Match": "*"}), errors.BadRequest),
        "a put at ONE with a lease": (send("PUT", path, f"level=one&lease={live}", {}), errors.BadRequest),
        "a range delete at ONE": (send("DELETE", "/v1/kv", f"level=one&prefix={prefix}", {}), errors.BadRequest),
    }
    outcomes = await demand_refusals(context, node, attempts)

    if set(outcomes) == {"held"}:
        left = {name.decode(): record.value for name, record in (await client.range(prefix=prefix)).records}
        outcome: Outcome = "held" if left == {key: b"kept"} else "broken"
        context.record_probe(node, GUARDS, f"the effect of writes that were answered as refused, in {prefix}", outcome)
    await client.revoke(live)


async def _try_streams(context: FaultContext, client: AsyncClient, node: str) -> None:
    roomy, full = (f"{context.new_prefix()}stream" for _ in range(2))
    fields = {"n": "1"}
    event_id = await client.publish(roomy, fields)
    await client.add_group(full, "group")
    await client.bound_stream(full, events=1)
    await client.publish(full, fields)

    attempts: Attempts = {
        "an event with a used id": (client.publish(roomy, fields, event_id=event_id), errors.EventIdLow),
        "an event that would displace one that a group needs": (
            client.publish(full, fields, timeout_s=_UNSERVABLE_S_MAX),
            errors.StreamFull,
        ),
        "a group with a used name": (client.add_group(full, "group"), errors.GroupExists),
        "a transaction that acknowledges an event that is not pending": (
            client.txn((), [txn.Acknowledge(full, "group", "1-1")]),
            errors.EventNotPending,
        ),
    }
    await demand_refusals(context, node, attempts)


async def compact_and_try_the_past(context: FaultContext, client: AsyncClient, node: str, revision: int) -> None:
    """Discard the history up to `revision`, and ask for what is gone. Raises NotReady."""

    async def compact() -> None:
        with suppress(errors.Compacted):  # by an earlier attempt, or by the bound on the history
            await client.compact(revision)

    await context.insist(compact)
    key = context.new_prefix()
    attempts: Attempts = {
        "a read of a compacted revision": (client.get(key, revision=revision - 1), errors.Compacted),
        "a range of a compacted revision": (client.range(prefix=key, revision=revision - 1), errors.Compacted),
        "a compaction of a future revision": (client.compact(revision + 10**9), errors.Compacted),
    }
    await demand_refusals(context, node, attempts)


async def try_non_member(context: FaultContext, name: str, who: str) -> None:
    """A node that is not the member `name` serves no level: nobody would replicate its writes, or tell it of any."""
    key = f"{context.new_prefix()}key"
    async with _connected(context, name) as client:
        attempts: Attempts = {
            f"a write at ONE at {who}": (client.put(key, b"", level="one"), KvError),
            f"a read at ONE at {who}": (client.get(key, level="one"), KvError),
        }
        await demand_refusals(context, name, attempts)


async def _try_without_majority(context: FaultContext, name: str, key: str, lease: int, revision: int | None) -> None:
    """Ask `name`, which is cut off, for what only the others know: `key` has `revision`, and `lease` is revoked."""
    async with _connected(context, name) as client:
        requests = {
            "a write at QUORUM": client.put(f"{key}/quorum", b""),
            "a read at QUORUM": client.get(key),
            "a range at QUORUM": client.range(prefix=key),
            "a transaction that only reads": client.txn((), [txn.Get(key)]),
            "a read at ONE with a bound on its age": client.get(key, level="one", max_staleness_ms=_STALENESS_MS),
            "a read at ONE of a newer revision": client.get(key, level="one", min_revision=revision),
            "a keepalive": _keep_alive(client, lease),
        }
        attempts = {f"{what}, without a majority": (request, KvError) for what, request in requests.items()}
        await demand_refusals(context, name, attempts)


async def _try_level_all(context: FaultContext, node: str, key: str) -> None:
    async with _connected(context, node) as client:
        requests = {
            "a write at ALL": client.put(f"{key}/all", b"", level="all"),
            "a transaction at ALL": client.txn((), [txn.Put(f"{key}/all", b"")], level="all"),
            "a read at ALL": client.get(key, level="all"),
            "a range at ALL": client.range(prefix=key, level="all"),
        }
        attempts = {f"{what}, while a voter is cut off": (request, KvError) for what, request in requests.items()}
        await demand_refusals(context, node, attempts)


async def _try_changes_of_members(context: FaultContext, client: AsyncClient, node: str, cut_off: str) -> list[Outcome]:
    peer = context.cluster.topology.node(cut_off).peer
    view = await context.insist(client.cluster_document)
    listed_peer = next(member["peer"] for member in view["members"] if member["name"] == cut_off)
    in_time: dict[str, Any] = {"timeout_s": _CHANGE_S_MAX}

    requests: dict[str, Awaitable[Any]] = {
        "the unforced removal of an unreachable voter": client.remove_member(cut_off, **in_time),
        "a transfer of leadership to an unreachable voter": client.transfer_leader(cut_off, **in_time),
        "a transfer of leadership to no member": client.transfer_leader(_STRANGER, **in_time),
        "a new member with a used name": client.add_member(cut_off, peer, **in_time),
        "a new member at a used address": client.add_member(_STRANGER, listed_peer, **in_time),
    }
    remaining = len(context.names) - 1
    if remaining - 1 < majority(remaining):
        requests["a forced removal that leaves no healthy majority"] = client.remove_member(node, force=True, **in_time)

    attempts = {what: (request, errors.MembershipRefused) for what, request in requests.items()}
    outcomes = await demand_refusals(context, node, attempts)
    if "undecided" in outcomes:
        await asyncio.sleep(_CHANGE_S_MAX)  # the leader may still be at it, and would rightly agree once links return
        outcomes.append(await _check_members(context, cut_off, view))
    return outcomes


async def _check_members(context: FaultContext, cut_off: str, earlier_view: Mapping[str, Any]) -> Outcome:
    """A change that leaves no majority is never committed, so it times out. But it holds from when it is appended."""
    members = {member["name"] for member in earlier_view["members"]}
    views = await in_thread(context.cluster.views)

    for name in context.others(cut_off):
        if (view := views[name]) and (shown := {member["name"] for member in view["members"]}) != members:
            what = f"a change that has timed out, and has left the members {', '.join(sorted(shown))}"
            context.record_probe(name, GUARDS, what, "broken")
            return "broken"
    return "undecided"


@asynccontextmanager
async def _connected(context: FaultContext, name: str) -> AsyncIterator[AsyncClient]:
    """A client for requests that `name` cannot serve. It connects first, which could take all of their short time."""
    async with context.client_of([name], _UNSERVABLE_S_MAX) as client:
        ping = Request("GET", "/livez", "", {}, None, write=False, timed=False)
        await asyncio.gather(*(client._send(ping, _CHANGE_S_MAX) for _ in range(_CONNECTIONS)), return_exceptions=True)
        yield client


async def _keep_alive(client: AsyncClient, lease: int) -> None:
    """Raises LeaseNotFound unless `lease` was renewed."""
    if lease not in (await client.keep_alive(lease)).leases:
        raise errors.LeaseNotFound(f"there is no lease {lease}")


async def _revoke(client: AsyncClient, lease: int) -> None:
    with suppress(errors.LeaseNotFound):  # an earlier attempt has revoked it
        await client.revoke(lease)

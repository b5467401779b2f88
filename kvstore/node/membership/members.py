"""Membership changes, peer connections, and the cluster view."""

import asyncio
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, Final, NamedTuple

import msgspec
import structlog

from kvstore import limits
from kvstore.config import Address, parse_address
from kvstore.errors import BadRequest, DeadlineExceeded, KvError, MembershipRefused, NoLeader
from kvstore.model.membership import Configuration, Member, majority
from kvstore.model.results import ClusterView, MemberView
from kvstore.node.context import (
    DIVERGENCE,
    Alarm,
    Alarms,
    AppliedWaits,
    Expired,
    NodeContext,
    NotSent,
    PeerGone,
    odd_ones,
)
from kvstore.node.hinted.handoff import RETIRED_S, Retirement
from kvstore.node.hinted.hints import HintLog
from kvstore.raft import membership
from kvstore.raft.interfaces import Backlog
from kvstore.state.machine import Machine
from kvstore.transport.messages import Peer
from kvstore.transport.peers import PeerTransport
from kvstore.util.request_context import current_context

# Membership changes and leadership transfers. Any node accepts them; the leader executes them.
#
# While no change is in progress, the leader also binds the identity of each member that has responded (rule M5),
# records the address of a member that has moved, and promotes a learner that has caught up (M4).

log = structlog.get_logger()

CALL_MEMBERS: Final = "members"
ADD: Final = "add"
REMOVE: Final = "remove"
TRANSFER: Final = "transfer"
FORCE: Final = "force"
RETIRE_S_MAX: Final = 2.0
RETIRE_SHARE_MAX: Final = 0.75  # of the request's time: the rest is for contacting the voters and for the commit
CHECK_EVERY_S: Final = 0.05
CHECK_MARGIN_EVERY_S: Final = 0.005
CHECK_SETTLED_EVERY_S: Final = 0.5  # while every member votes and has an identity: only addresses can change


class Membership:
    """`identity` is the identity of this node's data directory."""

    def __init__(self, site: NodeContext, applied: AppliedWaits, retirement: Retirement, identity: str) -> None:
        self._site = site
        self._engine = site.engine
        self._applied = applied
        self._retirement = retirement
        self._identity = identity
        self._timer: asyncio.TimerHandle | None = None
        site.calls.serve(CALL_MEMBERS, self._serve)

    async def add(self, name: str, peer: str, timeout_s: float) -> None:
        """Add `name` at `peer` (HOST:PORT) as a learner, which is promoted automatically. Raises KvError."""
        await self._on_leader([ADD, name, peer], timeout_s)

    async def remove(self, name: str, timeout_s: float, *, force: bool = False) -> int | None:
        """Remove `name`; a leader transfers leadership first. Raises KvError.

        Without `force` this is refused while `name` is unreachable, or holds unreplicated writes at level ONE. Returns
        the number of such writes that were lost: 0 without `force`, None if unknown.
        """
        return await self._on_leader([REMOVE, name, FORCE if force else ""], timeout_s)

    async def transfer(self, name: str | None, timeout_s: float) -> None:
        """Transfer leadership to `name`, or to the most up-to-date voter. Raises KvError."""
        await self._on_leader([TRANSFER, name or "", ""], timeout_s)

    async def _on_leader(self, request: list[str], timeout_s: float) -> int | None:
        at = self._site.in_s(timeout_s)
        while True:
            leader = self._engine.leader
            try:
                if self._engine.leads:
                    done, lost = await self._execute(request, at)
                    if done:
                        return lost
                elif leader is not None:
                    match await self._site.calls.call(leader, CALL_MEMBERS, request, at, context=current_context()):
                        case [int(lost)]:
                            return lost
                    return None
            except (NotSent, NoLeader):
                if self._engine.leader == leader:
                    await self._site.leaders.wait_change(at, read=False)
                continue
            except (Expired, PeerGone):
                raise DeadlineExceeded("the leader did not report the outcome of the change in time") from None
            await self._site.leaders.wait(at, read=False)

    async def _serve(self, _peer: str, body: list[Any]) -> list[Any]:
        if len(body) != 3 or not all(isinstance(text, str) for text in body):
            raise BadRequest("a forwarded change of members is malformed")
        done, lost = False, None
        try:
            if self._engine.leads:
                done, lost = await self._execute(body, self._site.in_s(limits.TIMEOUT_MS_DEFAULT / 1000))
        except Expired:
            raise DeadlineExceeded("the change was begun, but not committed in time") from None
        if not done:
            raise NoLeader("this node does not lead")
        return [lost]

    async def _execute(self, request: list[str], at: float) -> tuple[bool, int | None]:
        """Execute `request` as leader. Returns whether it is done (otherwise the next leader must do it), and the
        number of lost writes.
        """
        verb, name, detail = request
        if verb == TRANSFER:
            await self._transfer(name or None, at)
            return True, 0
        if verb == ADD:
            await self._change(lambda now: _with_learner(now, name, detail), at)
            return True, 0
        if verb != REMOVE:
            raise BadRequest(f"no such change of members: {verb!r}")
        await self._await_margin(name, at)
        if name == self._engine.name:
            await self._transfer(None, at)
            return False, None
        lost = await self._unreplicated_writes(name, at, force=detail == FORCE)
        at = min(at, self._site.in_s(RETIRED_S / 2))  # the removal must be committed before the retirement ends
        since_s = await self._await_margin(name, at)  # again: a voter may have failed during the retirement
        await self._change(lambda now: self._without(now, name, since_s), at)
        return True, lost

    async def _unreplicated_writes(self, name: str, at: float, *, force: bool) -> int | None:
        """The number of acknowledged writes that would be lost with `name`, or None if unknown. Without `force`, raises
        MembershipRefused unless it is 0.
        """
        member = self._engine.configuration.member(name)
        within_s = min(RETIRE_S_MAX, RETIRE_SHARE_MAX * (at - self._site.loop.time()))
        left = await self._retirement.retire(name, self._site.in_s(within_s))
        if left is None and (member is None or not member.voter):
            return 0  # a learner acknowledges nothing; one whose promotion was rolled back would have responded
        if left and not force:
            raise MembershipRefused(
                f"{name} holds {left} acknowledged writes at level one that are not replicated yet; "
                "retry once they are, or remove it by force and lose them"
            )
        if left is None and not force:
            raise MembershipRefused(
                f"{name} is unreachable and may hold acknowledged writes at level one that are not replicated; "
                "start it again, or remove it by force and lose them"
            )
        if left != 0:
            log.warning("writes_lost", member=name, writes=left)
        return left

    def _without(self, now: Configuration, name: str, since_s: float) -> tuple[Member, ...]:
        self._check_margin(name, since_s)
        return membership.without(now, name)

    async def _await_margin(self, name: str, at: float) -> float:
        """Contact the voters afresh, and `_check_margin` once its result is known: it takes up to an election timeout
        to distinguish a voter that has yet to respond from one that is down. Returns the time of the contact.
        """
        since_s = self._engine.probe()
        while (
            self._engine.leads
            and not self._leaves_majority(name, self._not_replicating(since_s))
            and self._leaves_majority(name, self._engine.unreachable())
            and self._site.in_s(2 * CHECK_MARGIN_EVERY_S) < at
        ):
            await asyncio.sleep(CHECK_MARGIN_EVERY_S)
        self._check_margin(name, since_s)
        return since_s

    def _check_margin(self, name: str, since_s: float) -> None:
        """Refuse the removal of `name` unless a majority of the remaining voters has replicated since `since_s`."""
        if not self._engine.leads:
            raise NoLeader("this node stopped leading before the change had begun")
        if self._engine.configuration.member(name) is None:
            raise MembershipRefused(f"{name} is not a member")
        left = self._voters_without(name)
        if not left:
            raise MembershipRefused(f"{name} is the only voter")
        missing = [voter for voter in self._not_replicating(since_s) if voter != name]
        if not self._leaves_majority(name, missing):
            raise MembershipRefused(
                f"without {name}, {len(left)} voters are left and {', '.join(missing)} cannot be reached or cannot "
                "vote yet: there would be no majority",
                missing=tuple(missing),
            )

    def _leaves_majority(self, name: str, unavailable: list[str]) -> bool:
        left = self._voters_without(name)
        return len(left.difference(unavailable)) >= majority(len(left))

    def _voters_without(self, name: str) -> set[str]:
        return set(self._engine.configuration.voters) - {name}

    def _not_replicating(self, since_s: float) -> list[str]:
        """The other voters that have responded to nothing sent after `since_s`, or have acknowledged no entry to this
        leader. Entry 1 is in every new log, and a voter that has nothing else may not vote (M6).
        """
        match = self._engine.status().match
        others = [voter for voter in self._engine.configuration.voters if voter != self._engine.name]
        return [voter for voter in others if not self._engine.answers(voter, since_s) or match.get(voter, 0) <= 1]

    async def _change(self, wanted: Callable[[Configuration], tuple[Member, ...]], at: float) -> None:
        """Make the change as soon as it can start, and wait until it is committed. `wanted` is evaluated again after
        each wait, because the previous change may have been the same one.
        """
        future: asyncio.Future[None] = self._site.loop.create_future()

        def done(_result: Any, _index: int, error: KvError | None) -> None:
            if not future.done():
                if error is None:
                    future.set_result(None)
                else:
                    future.set_exception(error)

        while (objection := self._engine.change(wanted(self._engine.configuration), done)) is not None:
            if not objection.passes or not await self._more_applied(at):
                raise MembershipRefused(objection.text)
            if not self._engine.leads:
                raise NoLeader("this node stopped leading before the change had begun")
        await self._site.deadlines.wait(future, at)

    async def _more_applied(self, at: float) -> bool:
        """Wait until this node has applied another entry; every temporary objection ends with one."""
        try:
            await self._applied.wait(self._site.deadlines, self._engine.applied_index + 1, at)
        except Expired:
            return False
        return True

    async def _transfer(self, name: str | None, at: float) -> None:
        if name == self._engine.name:
            return
        if name is not None and name not in self._engine.configuration.voters:
            raise MembershipRefused(f"{name} is not a voter")
        future: asyncio.Future[None] = self._site.loop.create_future()

        def done(error: KvError | None) -> None:
            if not future.done():
                if error is None:
                    future.set_result(None)
                else:
                    future.set_exception(MembershipRefused(error.detail))

        self._engine.transfer(name, done)
        await self._site.deadlines.wait(future, at)

    # -- the leader's automatic changes

    def start(self) -> None:
        """Start the periodic check of the members."""
        settled = all(member.voter and member.identity for member in self._engine.configuration.members)
        delay_s = CHECK_SETTLED_EVERY_S if settled else CHECK_EVERY_S
        self._timer = self._site.loop.call_later(delay_s, self._check_members)

    def close(self) -> None:
        """Stop."""
        if self._timer is not None:
            self._timer.cancel()

    def _check_members(self) -> None:
        self.start()
        if not self._engine.leads:
            return
        present = self._engine.configuration
        known = {self._engine.name: self._identity}
        addresses = {}
        for member in present.members:
            if (peer := self._engine.peer(member.name)) is not None and self._engine.answers(member.name):
                known[member.name] = peer.identity
                if peer.found:
                    addresses[member.name] = peer.address
        wanted = membership.with_identities(present, known)
        if wanted == present.members:
            wanted = membership.with_addresses(present, addresses)
        if wanted == present.members:
            status = self._engine.status()
            for member in present.members:
                match = status.match.get(member.name, 0)
                caught_up = match > 0 and status.last_index - match <= membership.PROMOTE_ENTRIES_MAX
                if not member.voter and member.identity and caught_up and self._engine.answers(member.name):
                    wanted = membership.with_promoted(present, member.name)
                    break
        if wanted != present.members:
            self._engine.change(wanted, _log_change)


def _with_learner(now: Configuration, name: str, peer: str) -> tuple[Member, ...]:
    if now.member(name) is not None:
        raise MembershipRefused(f"{name} is a member already")
    if any(member.peer == peer for member in now.members):
        raise MembershipRefused(f"{peer} is the address of another member")
    if len(now.members) >= limits.MEMBERS_MAX:
        raise MembershipRefused(f"a cluster has at most {limits.MEMBERS_MAX} members")
    return membership.with_learner(now, name, peer)


def _log_change(_result: Any, index: int, error: KvError | None) -> None:
    log.info("members_changed", index=index, error=None if error is None else str(error))


# A node's peer connections follow the configuration. Real and simulated nodes share this code.
#
# - A member is dialed at the address in this node's settings. If that fails, the address in the configuration is tried,
#   and the one that the member advertised when it last connected, because it may have moved. With `fixed`, only the
#   settings count.
# - A node of this cluster that is not in the local configuration is accepted too: the local log may be behind, and that
#   node may be the leader. So is a removed member; its votes are not counted.
# - A member's name with the identity of another data directory is refused (rule M5).
# - The peer port is opened only once there is another member, so that single nodes with default settings do not compete
#   for it.

REMOVED_LINGER_S: Final = 1.0
LISTEN_AGAIN_S: Final = 1.0


class Advertised(NamedTuple):
    """The address that the directory `identity` advertises. `moved`: it advertised another one before."""

    identity: str
    address: Address
    moved: bool


NONE_ADVERTISED: Final[Mapping[str, Advertised]] = {}


class Connections:
    """Keeps the transport in step with the configuration. `own`: the addresses in this node's settings, by name."""

    def __init__(
        self,
        *,
        loop: asyncio.AbstractEventLoop,
        name: str,
        own: dict[str, Address],
        listen: Address,
        configuration: Callable[[], Configuration],
        fixed: bool = False,
    ) -> None:
        self._loop = loop
        self._name = name
        self._own = own
        self._fixed = fixed
        self._listen = listen
        self._configuration = configuration
        self._transport: PeerTransport | None = None
        self._dialed: set[str] = set()
        self._advertised: dict[str, Advertised] = {}
        self._opening: asyncio.Task[None] | None = None
        self._started = False

    async def start(self, transport: PeerTransport) -> None:
        """Open the peer port if there is another member, and dial the peers. Raises OSError if the port is
        unavailable.
        """
        self._transport = transport
        self.follow(self._configuration())
        if self._dialed:
            await transport.listen(*self._listen)
        await transport.start()
        self._started = True
        self.follow(self._configuration())

    def close(self) -> None:
        """Stop trying to open the peer port."""
        if self._opening is not None:
            self._opening.cancel()

    def follow(self, configuration: Configuration) -> None:
        """Adapt the connections to a new configuration."""
        transport = self._transport
        if transport is None:
            return
        wanted = addresses_to_dial(self._own, configuration, self._name, self._advertised, fixed=self._fixed)
        if self._dialed - wanted.keys():
            # Delayed: a client that sent a node its own removal is still waiting there for the response.
            self._loop.call_later(REMOVED_LINGER_S, self._drop_strangers)
        for name, addresses in wanted.items():
            first, *others = [(address.host, address.port) for address in addresses]
            transport.add_peer(name, first, *others)
        self._dialed |= wanted.keys()
        if wanted and self._started and not transport.listens and self._opening is None:
            self._opening = self._loop.create_task(self._open_port(transport))

    async def _open_port(self, transport: PeerTransport) -> None:
        """Open the peer port for the first other member. That is a learner, so it can wait if the port is busy."""
        while True:
            try:
                await transport.listen(*self._listen)
            except OSError as error:
                log.error("cannot_listen_for_peers", node=self._name, address=str(self._listen), problem=str(error))
                await asyncio.sleep(LISTEN_AGAIN_S)  # there is no event for a port that becomes free
            else:
                log.info("listens_for_peers", node=self._name, address=str(self._listen))
                self._opening = None
                return

    def authorise(self, peer: Peer) -> str | None:
        """Why `peer` is refused, or None."""
        member = self._configuration().member(peer.name)
        if member is None or member.identity in ("", peer.identity):
            return None
        return (
            f"{peer.name} comes with identity {peer.identity}, but the member has {member.identity}: this is "
            "another data directory; remove the member and add it again"
        )

    def accept_stranger(self, peer: Peer) -> bool:
        """Whether a peer that is not a member is accepted; if so, it is dialed too. This node's own name is refused."""
        if self._transport is None or len(self._dialed) >= limits.PEERS_MAX or peer.name == self._name:
            return False
        try:
            address = parse_address(peer.address)
        except ValueError:
            return False
        self._transport.add_peer(peer.name, (address.host, address.port))
        self._dialed.add(peer.name)
        return True

    def peer_connected(self, peer: Peer) -> None:
        """Record the address that a connecting `peer` advertises. It may have moved or restarted."""
        member = self._configuration().member(peer.name)
        transport = self._transport
        if member is None or transport is None:
            return
        with suppress(ValueError):
            address = parse_address(peer.address)
            before = self._advertised.get(peer.name)
            moved = before is not None and (before.identity, before.address) != (peer.identity, address)
            if before is None or moved:
                self._advertised[peer.name] = Advertised(peer.identity, address, moved=moved)
                self.follow(self._configuration())
        transport.dial_back(peer.name)

    def _drop_strangers(self) -> None:
        for former in self._dialed - set(self._configuration().names):
            self._dialed.discard(former)
            if self._transport is not None:
                self._transport.drop_peer(former)


def addresses_to_dial(
    own: dict[str, Address],
    configuration: Configuration,
    me: str,
    advertised: Mapping[str, Advertised] = NONE_ADVERTISED,
    *,
    fixed: bool = False,
) -> dict[str, list[Address]]:
    """The candidate addresses of each other member, in the order to try: from the settings (`own`), from the
    configuration, and the advertised one if the identity matches. The advertised one comes first if the member has
    moved. With `fixed`, only the settings count. Wildcard addresses are left out.

    Removes non-members from `own`: a member that is added later under the same name is a new one.
    """
    for former in own.keys() - set(configuration.names):
        del own[former]
    candidates: dict[str, list[Address]] = {}
    for member in configuration.members:
        if member.name == me:
            continue
        configured, replicated, claimed = own.get(member.name), parse_address(member.peer), advertised.get(member.name)
        places = [replicated] if configured is None else [configured] if fixed else [configured, replicated]
        if not fixed and claimed is not None and member.identity == claimed.identity:
            places.insert(0 if claimed.moved else len(places), claimed.address)
        candidates[member.name] = [place for place in dict.fromkeys(places) if not place.is_wildcard] or [replicated]
    return candidates


# `GET /v1/cluster`: the status of every member, queried from the member itself if it responds in time.
#
# Digests are comparable only at the same applied index. So each node keeps its digests at fixed indices, and the view
# shows them at the highest index that all responding members have.

CALL_STATUS: Final = "status"
# Asks for the leader's backlogs too. Versions before 0.11.0 ignore it, and accept only the first fields.
WITH_BACKLOGS: Final = "backlogs"
STATUS_TIMEOUT_S: Final = 0.3
DIGEST_EVERY: Final = 1_024
DIGESTS_KEPT: Final = 8


# role, applied index, last index, URL, (index, digest) of each digest kept, writes at level ONE pending, alarms
_Status = tuple[str, int, int, str, list[tuple[int, int]], int, list[tuple[str, str, str]]]
_STATUS_FIELDS: Final = 7


class Digests:
    """This node's digests at the last few multiples of DIGEST_EVERY."""

    def __init__(self) -> None:
        self._kept: dict[int, int] = {}

    def note(self, machine: Machine) -> None:
        """To be called after each applied entry."""
        if machine.applied_index % DIGEST_EVERY == 0:
            self._kept[machine.applied_index] = machine.digest
            if len(self._kept) > DIGESTS_KEPT:
                del self._kept[min(self._kept)]

    def clear(self) -> None:
        """A snapshot replaced the state."""
        self._kept.clear()

    def shown(self, machine: Machine) -> dict[int, int]:
        """Index -> digest, the present one included."""
        return {**self._kept, machine.applied_index: machine.digest}


class _Survey(NamedTuple):
    """Collected while the members are queried: the leader's backlogs, and the members that sent data but no response
    in time. On a slow link, the call waits behind entries.
    """

    backlogs: dict[str, Backlog]
    busy: set[str]


class Overview:
    """Queries the members and combines their responses."""

    def __init__(self, site: NodeContext, cluster_id: str, intents: HintLog, alarms: Alarms, priority: int) -> None:
        self._priority = priority
        self._site = site
        self._cluster_id = cluster_id
        self._engine = site.engine
        self._intents = intents
        self._alarms = alarms
        self.http = ""
        self.digests = Digests()
        self.machine = Machine()
        site.calls.serve(CALL_STATUS, self._serve)

    def _own(self) -> list[Any]:
        status = self._engine.status()
        shown = sorted(self.digests.shown(self.machine).items())
        return [
            status.role,
            status.applied_index,
            status.last_index,
            self.http,
            shown,
            len(self._intents),
            [list(alarm) for alarm in self._alarms],
        ]

    async def _serve(self, _peer: str, body: list[Any]) -> list[Any]:
        return [*self._own(), self._engine.backlogs()] if WITH_BACKLOGS in body else self._own()

    async def _query(self, name: str, survey: _Survey) -> list[Any] | None:
        if name == self._engine.name:
            survey.backlogs.update(self._engine.backlogs())
            return self._own()
        try:
            at = self._site.in_s(STATUS_TIMEOUT_S)
            response = await self._site.calls.call(name, CALL_STATUS, [WITH_BACKLOGS], at)
            if len(response) > _STATUS_FIELDS:
                survey.backlogs.update(msgspec.convert(response[_STATUS_FIELDS], dict[str, Backlog]))
            return list(msgspec.convert(response[:_STATUS_FIELDS], _Status))
        except Expired:
            if self._engine.heard_within(name, STATUS_TIMEOUT_S):
                survey.busy.add(name)
            return None
        except (NotSent, PeerGone, KvError, msgspec.ValidationError):
            return None

    async def view(self) -> ClusterView:
        """The current view. Takes at most STATUS_TIMEOUT_S if a member does not respond."""
        status = self._engine.status()
        members = self._engine.configuration.members
        survey = _Survey({}, set())
        answers = await asyncio.gather(*(self._query(member.name, survey) for member in members))
        digests = [dict(response[4]) for response in answers if response is not None]
        common = set.intersection(*(set(shown) for shown in digests)) if digests else set()
        self._compare([member.name for member in members], answers)
        at = max(common, default=None)
        return ClusterView(
            self._cluster_id,
            self._engine.name,
            status.leader,
            status.term,
            status.commit_index,
            self.machine.revision,
            [
                self._member(member, response, status.match.get(member.name), at, survey)
                for member, response in zip(members, answers, strict=True)
            ],
            self._all_alarms(answers),
        )

    def _compare(self, names: list[str], answers: list[list[Any] | None]) -> None:
        """Raise an alarm if two digests of one index differ. A member that has detected its own divergence is left out.
        A node without a leader may be the one that diverged (R12), so it does not compare.
        """
        if self._engine.leader is None:
            return
        seen: dict[int, dict[str, int]] = {}
        for name, response in zip(names, answers, strict=True):
            if response is None or [DIVERGENCE, name] in [list(alarm[:2]) for alarm in response[6]]:
                continue
            for index, digest in response[4]:
                seen.setdefault(index, {})[name] = digest
        for index, held in seen.items():
            odd = odd_ones(held, self._engine.name)
            for name in odd:
                right = next(each for each in held if each not in odd)
                detail = f"{name} and {right} hold different content at log index {index}"
                self._alarms.set(Alarm(DIVERGENCE, name, detail))

    def _all_alarms(self, answers: list[list[Any] | None]) -> list[dict[str, str]]:
        """The alarms of all responding nodes, without duplicates. This node's own current alarms take precedence."""
        alarms = {tuple(row[:2]): Alarm(*row) for response in answers if response is not None for row in response[6]}
        alarms |= {tuple(alarm[:2]): alarm for alarm in self._alarms}
        return [alarm._asdict() for _, alarm in sorted(alarms.items())]

    def _member(
        self, member: Member, response: list[Any] | None, match: int | None, at: int | None, survey: _Survey
    ) -> MemberView:
        name = member.name
        peer = self._engine.peer(name)
        http = self.http if name == self._engine.name else (peer.http if peer else member.http) or None
        role = "follower" if member.voter else "learner"
        catch_up = survey.backlogs[name]._asdict() if name in survey.backlogs else None
        priority = self._priority if name == self._engine.name else peer.priority if peer else None
        view = MemberView(
            name,
            role,
            member.voter,
            True,
            http,
            member.peer,
            match,
            None,
            0,
            None,
            catch_up=catch_up,
            priority=priority,
        )
        if response is None:
            return view._replace(reachable=name in survey.busy, refusal=self._engine.refusal(name))
        role, applied, last, _, shown, pending, _ = response
        digest = None if at is None else {"index": at, "value": f"{dict(shown)[at]:016x}"}
        if name == self._engine.name:
            match = last
        return view._replace(
            role=role, match_index=match, applied_index=applied, intents_pending=pending, digest=digest
        )

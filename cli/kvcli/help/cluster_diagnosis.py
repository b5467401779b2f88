"""Explain an availability error from the request's level and the members' own views.

After a failure, every endpoint is queried for at most SITUATION_ASK_S_MAX. The diagnosis supplements the error and
never replaces it. If the views do not show the cause, it says so.
"""

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Final, NamedTuple

from kvcli import limits
from kvcli.connection.credentials import Credentials
from kvcli.display.progress import human_bytes
from kvcli.exit_codes import mark_lasting
from kvcluster.advice import Advice, advise
from kvstore.errors import (
    ConnectionLost,
    DeadlineExceeded,
    KvError,
    LocalError,
    MembersUnreachable,
    NoLeader,
    NoQuorum,
    Unavailable,
)

if TYPE_CHECKING:
    from kvcli.connection.settings import Settings
    from kvstore.client import AsyncClient
    from kvstore.model.results import ClusterView, MemberView


# For a running node that was removed or not yet added.
NO_MEMBER: Final = "not a member of the cluster: stop it and drop it from --endpoints, or add it (kv member add)"

UNEXPLAINED: Final = "the members' views do not show the cause; kv doctor checks more"

# Errors that do not name their cause. The others get a diagnosis only if they may lack voters.
_VAGUE: Final = (NoQuorum, NoLeader, MembersUnreachable, DeadlineExceeded, ConnectionLost)
_REMOVED_ALARM: Final = "removed"  # as in `kvstore.node.base.alarms`, which is slow to import


class Diagnosis(NamedTuple):
    """What the members' views show.

    - `state`: the leader, and how many voters are reached.
    - `faults`: the voters that the request may lack, and what to check.
    - `is_explained`: whether these faults prevent the request.
    - `weaker_level`: a level that is served in spite of them.
    """

    state: str
    faults: list[str]
    is_explained: bool
    weaker_level: str | None = None


async def diagnose(
    error: KvError | LocalError, settings: Settings, credentials: Credentials, level: str | None = None
) -> None:
    """If failed nodes may have caused `error`, query the endpoints and attach advice.

    `level` is the command's, for errors that did not come from a node.
    """
    if not isinstance(error, (Unavailable, DeadlineExceeded, ConnectionLost)):
        return

    import asyncio

    from kvcli.help.connection_help import local_remedies
    from kvstore.model.member_health import AWAITS_EXPIRY

    responses = await cluster_views(settings, credentials, limits.SITUATION_ASK_S_MAX)
    answered = [view for view in responses.values() if not isinstance(view, Exception)]
    views = [view for view in answered if _is_member(view, best(answered))]
    removed = sorted({view.node for view in answered} - {view.node for view in views})
    if isinstance(error, KvError) and error.level:
        level = error.level

    diagnosis = describe(views, level, needs_all=isinstance(error, MembersUnreachable)) if views else None
    if diagnosis is not None and not diagnosis.faults:
        if AWAITS_EXPIRY in str(error) or not isinstance(error, _VAGUE):
            return
        if wait := next((alarm["detail"] for alarm in best(views).alarms if AWAITS_EXPIRY in alarm["detail"]), None):
            advise(error, wait)
            return

    remedies = []
    if diagnosis is None or diagnosis.faults:
        # A local cluster's processes and links show more than the views, and give commands that run as they are.
        remedies = await asyncio.to_thread(
            local_remedies, settings.endpoints, has_responded=bool(answered), reconnect=bool(removed)
        )
        faults = diagnosis.faults if diagnosis else []
        remedies = remedies or [Advice(text) for text in (*faults, *(f"{name} is {NO_MEMBER}" for name in removed))]
    _attach(error, diagnosis, remedies)


def _attach(error: BaseException, diagnosis: Diagnosis | None, remedies: list[Advice]) -> None:
    """Attach the lines in their order. `diagnosis` is None if no member has responded."""
    if diagnosis is not None:
        advise(error, diagnosis.state)
    for remedy in remedies:
        advise(error, remedy.text, *remedy.commands)

    if diagnosis is None and not remedies:
        advise(error, "no node has reported its view, so the cause is unknown; kv doctor checks more")
    elif diagnosis is not None and not diagnosis.is_explained:
        advise(error, UNEXPLAINED)
    else:
        mark_lasting(error)
        if diagnosis is not None and diagnosis.weaker_level:
            advise(error, f"until then, requests at --level {diagnosis.weaker_level} are still served")


def _is_member(view: ClusterView, reference: ClusterView) -> bool:
    """Whether the node of `view` is a member. A removed one keeps the outdated list of members."""
    knows_removal = any(alarm["code"] == _REMOVED_ALARM and alarm["node"] == view.node for alarm in view.alarms)
    return not knows_removal and any(member.name == view.node for member in reference.members)


async def cluster_views(
    settings: Settings, credentials: Credentials, timeout_s: float
) -> dict[str, ClusterView | Exception]:
    """Each endpoint's view of the cluster, or its error."""
    return await query_all(settings, credentials, timeout_s, lambda client: client.cluster())


async def query_all[T](
    settings: Settings, credentials: Credentials, timeout_s: float, query: Callable[[AsyncClient], Awaitable[T]]
) -> dict[str, T | Exception]:
    """Each endpoint's response, or its error."""
    import asyncio

    async def query_one(endpoint: str) -> T | Exception:
        try:
            async with settings.client((endpoint,), timeout_s=timeout_s, credentials=credentials) as client:
                return await query(client)
        except (KvError, LocalError) as error:
            return error

    return dict(zip(settings.endpoints, await asyncio.gather(*map(query_one, settings.endpoints)), strict=True))


def best(views: list[ClusterView]) -> ClusterView:
    """The best-informed view: one with a leader, in the highest term, preferably the leader's own, else the newest."""

    def rank(view: ClusterView) -> tuple[bool, int, bool, int]:
        return view.leader is not None, view.term, view.node == view.leader, view.commit_index

    return max(views, key=rank)


def down(views: list[ClusterView]) -> list[str]:
    """The members that no responding node can reach."""
    alive = {view.node for view in views}
    alive |= {member.name for view in views for member in view.members if member.reachable}
    return [member.name for member in best(views).members if member.name not in alive]


def describe(views: list[ClusterView], level: str | None, *, needs_all: bool = False) -> Diagnosis:
    """Compare the voters that the best-informed node reaches with those that a request at `level` needs."""
    from kvstore.model.membership import majority

    view = best(views)
    voters = [member for member in view.members if member.voter]
    missing = [member for member in voters if not member.reachable]
    reached = len(voters) - len(missing)
    has_leader = any(member.name == view.leader and member.reachable for member in view.members)
    is_new = view.term == 0
    # A follower that reaches the leader needs no other voter.
    has_majority = reached >= majority(len(voters)) or (has_leader and view.node != view.leader)
    serves_quorum = has_leader and has_majority

    leader = f"{view.leader} is the leader" if has_leader else "no leader"
    state = f"{leader}; {view.node} reaches {reached} of {len(voters)} voters"
    if level == "all":
        state += f", and level all needs {len(voters)}"
    elif is_new:
        state += f", and the first election of a new cluster needs {len(voters)}"
    elif not has_majority:
        state += f", and a majority is {majority(len(voters))}"

    needs_all = needs_all or level == "all" or is_new
    faults = _describe_missing(missing, view, views)
    if serves_quorum and not needs_all:
        return Diagnosis(state, [], is_explained=False)
    if serves_quorum:
        faults += [f"{member.name} cannot serve: {member.not_ready}" for member in voters if member.not_ready]
        return Diagnosis(state, faults, bool(faults), "quorum" if level == "all" else None)

    # A node that is new, or that the others refuse, may not serve level ONE either.
    serves_one = not is_new and not any(member.refusal for member in missing)
    is_explained = bool(missing) and (needs_all or not has_majority)
    return Diagnosis(state, faults, is_explained, "one" if serves_one and level in ("quorum", "all") else None)


def _describe_missing(missing: list[MemberView], view: ClusterView, views: list[ClusterView]) -> list[str]:
    """Why the node of `view` does not reach the `missing` voters, as far as the other `views` show it."""
    lines = [
        f"{view.node} has no connection to {member.name}: {member.refusal}. A restart will not help; see kv doctor"
        for member in missing
        if member.refusal
    ]

    silent = set(down(views))
    unrefused = [member.name for member in missing if not member.refusal]
    if names := ", ".join(name for name in unrefused if name not in silent):
        lines.append(f"running, but cut off from {view.node}: {names}. Check the network between the peer addresses")
    if names := ", ".join(name for name in unrefused if name in silent):
        lines.append(f"down or cut off: {names}. Check the processes and the network; kv doctor shows more")
    return lines


def describe_hold(in_use: int, hold: int, holds: dict[str, int]) -> str:
    """One line about the members whose `feature_level_max` is `hold`. `holds` has that setting by member."""
    setting = f"feature_level_max={hold} on {', '.join(sorted(name for name in holds if holds[name] == hold))}"
    if hold < in_use:
        return f"{setting} has no effect: the feature level is {in_use} already, and cannot fall"
    return f"{setting} holds the feature level, which is {in_use}"


def catch_up_progress(name: str, catch_up: dict[str, int]) -> str:
    """One line about a member that is catching up; `catch_up` is the field of `MemberView`."""
    log = f"{human_bytes(catch_up['log_bytes'])} of log"
    if not catch_up["snapshot_bytes"]:
        return f"{name} is catching up: it still needs {log}"
    received, size = (human_bytes(catch_up[field]) for field in ("snapshot_received_bytes", "snapshot_bytes"))
    return f"{name} is catching up: it has received {received} of a snapshot of {size}, and then needs {log}"

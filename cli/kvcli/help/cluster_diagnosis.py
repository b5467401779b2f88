"""Explain an availability error: which node is the leader, and which nodes are down.

After a failure, every endpoint is queried for at most SITUATION_ASK_S_MAX. The diagnosis supplements the error and
never replaces it.
"""

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Final, TypeVar

from kvcli import limits
from kvcli.connection.credentials import Credentials
from kvcli.display.progress import human_bytes
from kvcluster.advice import advise
from kvstore.errors import (
    ConnectionLost,
    DeadlineExceeded,
    KvError,
    LocalError,
    MembersUnreachable,
    NoQuorum,
    NotAVoter,
    Unavailable,
)
from kvstore.model.primitives import Level

if TYPE_CHECKING:
    from kvcli.connection.settings import Settings
    from kvstore.client import AsyncClient
    from kvstore.model.results import ClusterView

T = TypeVar("T")

# For a running node that was removed or not yet added.
NO_MEMBER: Final = "not a member of the cluster: stop it and drop it from --endpoints, or add it (kv member add)"


def attach_diagnosis(error: BaseException, lines: list[str]) -> None:
    """Attach these lines to `error`."""
    for line in lines:
        advise(error, line)


async def diagnose(error: KvError | LocalError, settings: "Settings", credentials: Credentials) -> None:
    """If failed nodes may have caused `error`, query the endpoints and attach a diagnosis."""
    if not isinstance(error, (Unavailable, DeadlineExceeded, ConnectionLost)) or isinstance(error, NotAVoter):
        return

    views = await cluster_views(settings, credentials, limits.SITUATION_ASK_S_MAX)
    answered = [view for view in views.values() if not isinstance(view, Exception)]
    lines = describe(answered, level_one_failed=isinstance(error, KvError) and error.level is Level.ONE)
    if not lines and answered and isinstance(error, (NoQuorum, MembersUnreachable)):
        lines = [f"all nodes are up now, and {best(answered).leader} is the leader: try again"]
    attach_diagnosis(error, lines)


async def cluster_views(
    settings: "Settings", credentials: Credentials, timeout_s: float
) -> "dict[str, ClusterView | Exception]":
    """Each endpoint's view of the cluster, or its error."""
    return await query_all(settings, credentials, timeout_s, lambda client: client.cluster())


async def query_all(
    settings: "Settings", credentials: Credentials, timeout_s: float, query: "Callable[[AsyncClient], Awaitable[T]]"
) -> "dict[str, T | Exception]":
    """Each endpoint's response, or its error."""
    import asyncio

    async def query_one(endpoint: str) -> "T | Exception":
        try:
            async with settings.client((endpoint,), timeout_s=timeout_s, credentials=credentials) as client:
                return await query(client)
        except (KvError, LocalError) as error:
            return error

    return dict(zip(settings.endpoints, await asyncio.gather(*map(query_one, settings.endpoints)), strict=True))


def best(views: "list[ClusterView]") -> "ClusterView":
    """The best-informed view: one with a leader, in the highest term, preferably the leader's own."""
    return max(views, key=lambda view: (view.leader is not None, view.term, view.node == view.leader))


def down(views: "list[ClusterView]") -> list[str]:
    """The members that no responding node can reach."""
    alive = {view.node for view in views}
    alive |= {member.name for view in views for member in view.members if member.reachable}
    return [member.name for member in best(views).members if member.name not in alive]


def describe(views: "list[ClusterView]", *, level_one_failed: bool = False) -> list[str]:
    """The problem and its remedy; empty if there is no problem or no node responded."""
    from kvstore.model.membership import majority

    if not views:
        return []

    view = best(views)
    unreachable = down(views)
    voters = [member.name for member in view.members if member.voter]
    down_voters = [name for name in unreachable if name in voters]
    needed = majority(len(voters))
    down_text = (
        f"{len(unreachable)} of {len(view.members)} nodes {'is' if len(unreachable) == 1 else 'are'} down: "
        f"{', '.join(unreachable)}"
    )

    missing = needed - (len(voters) - len(down_voters))
    if missing > 0:
        if refused := [member for member in view.members if member.name in down_voters and member.refusal]:
            return [
                f"no leader: {view.node} has no connection to {refused[0].name}: {refused[0].refusal}",
                "starting it again will not help; kv doctor, with the endpoints of all members, says what does",
            ]

        to_start = f"{missing} of them" if missing < len(down_voters) else "them"
        if len(down_voters) == 1:
            to_start = "it"
        remedy = f"start {to_start} again: {needed} of {len(voters)} voters must be running"
        if view.commit_index <= 1:  # it has never had a leader
            remedy = f"start {', '.join(down_voters)}: the first election of a new cluster waits for all of its members"
        elif not level_one_failed:
            remedy += ". Until then only --level one works"
        return [f"no leader: {down_text} (as {_observers(views)} {'sees' if len(views) == 1 else 'see'} it)", remedy]

    if view.leader is None or view.leader in unreachable:
        problem = f"no leader: {down_text}" if unreachable else "no leader"
        return [f"{problem}; an election is in progress: try again in a moment"]
    return [f"{view.leader} is the leader; {down_text}"] if unreachable else []


def _observers(views: "list[ClusterView]") -> str:
    return " and ".join(sorted({view.node for view in views}))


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

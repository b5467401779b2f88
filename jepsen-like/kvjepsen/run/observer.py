"""Polls nodes for their state, for the leader, and for convergence."""

import asyncio
import sys
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

from kvcluster import probe
from kvcluster.probe import own_member_entry
from kvcluster.supervisor import Cluster
from kvjepsen.records import Recorder
from kvjepsen.run.access import NO_CREDENTIALS, Access
from kvstore.client import AsyncClient
from kvstore.errors import KvError, LocalError
from kvstore.util.tasks import shielded

Progress = Callable[[str], None]


def print_progress(line: str) -> None:
    """Print a progress line to stderr."""
    print(line, file=sys.stderr, flush=True)


_POLL_INTERVAL_S: Final = 0.2
_RESPONSE_S_MAX: Final = 0.5


class Observer:
    """Polls every node for its state, and records each change in the history.

    `nodes` maps names to URLs. `views` holds each node's latest state.
    """

    def __init__(self, nodes: Mapping[str, str], recorder: Recorder, access: Access = NO_CREDENTIALS) -> None:
        self._nodes = nodes
        self._recorder = recorder
        self._access = access
        self.views: dict[str, dict[str, Any]] = {}

    @property
    def leader(self) -> str | None:
        """The node with the highest term among those that report being leader, or None."""
        leading = [(view["term"], name) for name, view in self.views.items() if view.get("role") == "leader"]
        return max(leading)[1] if leading else None

    async def run(self, stop: asyncio.Event) -> None:
        """Poll until `stop` is set. Each node has its own task, so an unresponsive node delays no other."""
        async with asyncio.TaskGroup() as group:
            for name, url in self._nodes.items():
                group.create_task(self._poll_node(name, url, stop))

    async def _poll_node(self, name: str, url: str, stop: asyncio.Event) -> None:
        async with self._access.client([url], timeout_s=_RESPONSE_S_MAX) as client:
            while not stop.is_set():
                try:
                    view = _own_state(await client.cluster_document())
                except KvError, LocalError:
                    view = {"role": None}
                if self.views.get(name) != view:
                    self.views[name] = view
                    self._recorder.observe(name, view)

                try:
                    await asyncio.wait_for(stop.wait(), _POLL_INTERVAL_S)
                except TimeoutError:
                    continue


def _own_state(document: dict[str, Any]) -> dict[str, Any]:
    """Extract the responding node's own state from its cluster document."""
    own = own_member_entry(document)
    if own is None:
        return {"role": None}
    view = {"term": document["term"], "role": own["role"], "commit_index": document["commit_index"]}
    return view if own["digest"] is None else {**view, "digest": own["digest"]}


# Convergence: all nodes have equal digests at the same applied index.

_POLL_S: Final = 0.05


class Convergence(NamedTuple):
    """Evidence that the replicas converged: every node reported the state digest `digest` at `applied_index`."""

    applied_index: int
    digest: str


class NotConverged(Exception):
    """The replicas have different digests at one log index, or did not all report a digest for the
    same index in time.
    """


async def wait_converged(cluster: Cluster, timeout_s: float = 30.0) -> Convergence:
    """Wait until all nodes report the same digest at one log index, at or above the current commit index.

    Call it after the load has ended. Raises NotConverged on a timeout, or as soon as two digests differ.
    """
    nodes = cluster.topology.nodes
    deadline = time.monotonic() + timeout_s
    digests_by_index: dict[int, dict[str, str]] = {}
    index_min: int | None = None
    while True:
        documents = await asyncio.gather(*(asyncio.to_thread(probe.cluster_view, node) for node in nodes))
        views = [view for view in documents if view is not None]
        if index_min is None and views:
            index_min = max(int(view["commit_index"]) for view in views)
        for view in views:
            _record_digests(view, digests_by_index)

        for index, digest_by_node in digests_by_index.items():
            if index_min is not None and index >= index_min and len(digest_by_node) == len(nodes):
                return Convergence(index, next(iter(digest_by_node.values())))
        if time.monotonic() >= deadline:
            raise NotConverged(
                f"no common digest at or above index {index_min} after {timeout_s:g} s; reported: {digests_by_index}"
            )
        await asyncio.sleep(_POLL_S)


def _record_digests(view: dict[str, Any], digests_by_index: dict[int, dict[str, str]]) -> None:
    for member in view["members"]:
        if member["digest"] is None:
            continue
        index = int(member["digest"]["index"])
        digest_by_node = digests_by_index.setdefault(index, {})
        if digest_by_node.setdefault(member["name"], member["digest"]["value"]) != member["digest"]["value"]:
            raise NotConverged(f"{member['name']} reported two digests for index {index}")
        if len(set(digest_by_node.values())) > 1:
            raise NotConverged(f"digests differ at index {index}: {digest_by_node}")


# Waiting for a leader, by polling over HTTP.

ELECTION_S_MAX: Final = 15.0
_LEADER_POLL_S: Final = 0.02


class NoNewLeader(LocalError):
    """None of the expected nodes became the leader in time."""


async def wait_for_leader(client: AsyncClient, among: Iterable[str]) -> str:
    """Wait until the nodes of `client` report a leader that is in `among`, and return it. Raises NoNewLeader."""
    names = set(among)
    deadline = time.monotonic() + ELECTION_S_MAX
    while True:
        with suppress(KvError, LocalError):
            leader = (await client.cluster()).leader
            if leader in names:
                return leader
        if time.monotonic() >= deadline:
            raise NoNewLeader(f"none of {', '.join(sorted(names))} leads after {ELECTION_S_MAX:g} s")
        await asyncio.sleep(_LEADER_POLL_S)


# Blocking calls in a thread that never outlive their caller.
#
# A thread cannot be cancelled, so a cancelled caller first waits for the call to finish. Otherwise the thread could
# restart a cluster that the caller's cleanup has just stopped.


async def in_thread[**P, T](call: Callable[P, T], *arguments: P.args, **keywords: P.kwargs) -> T:
    """Like asyncio.to_thread, but waits for the call to finish even if cancelled."""
    result = asyncio.get_running_loop().run_in_executor(None, partial(call, *arguments, **keywords))
    try:
        return await shielded(result)
    except asyncio.CancelledError:
        with suppress(Exception):
            await result
        raise


async def gather_all(awaitables: Iterable[Awaitable[None]]) -> None:
    """Await all of `awaitables`, even if some fail, then raise the first exception."""
    for result in await asyncio.gather(*awaitables, return_exceptions=True):
        if isinstance(result, BaseException):
            raise result

"""A server built on unmodified PySyncObj. It has just the HTTP routes that four workloads need.

These workloads are register, set, append and counter.

`python -m kvjepsen.programs.stock_server serve ...` replaces `kv serve` in a run (`kv chaos run --mutant stock`).
PySyncObj runs with its default settings, its journal file enabled, and its own network code and threads. We add only
this HTTP API and a state machine in the style of its manual, with revisions, conditions and deduplication of requests.
Reads at QUORUM and ALL go through the log, so that PySyncObj is not blamed for a mistake of its user. Reads at ONE use
the node's local state. ALL is treated as QUORUM, and writes at ONE are rejected.

For tests only: the library unpickles anything that its port receives, so it listens on loopback only. This module must
not import `kvstore.raft.core`, which changes globals of the library.
"""

import argparse
import asyncio
import hashlib
import json
import secrets
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final
from urllib.parse import unquote_to_bytes

from aiohttp import web
from pysyncobj import FAIL_REASON, SyncObj, SyncObjConf, replicated
from pysyncobj.node import TCPNode

from kvcluster.topology import HOST, Topology
from kvstore.client.results import WriteResult, record_json
from kvstore.errors import BadRequest, DeadlineExceeded, KvError, NoLeader, NotFound, PreconditionFailed
from kvstore.model.primitives import ZERO_STAMP, Level
from kvstore.model.results import Record

PROGRAM: Final = "kvjepsen.programs.stock_server"

_TIMEOUT_MS: Final = 5_000
_POLL_S: Final = 0.01
_ROLES: Final = {0: "follower", 1: "candidate", 2: "leader"}
_NOT_APPLIED_REASONS: Final = (FAIL_REASON.QUEUE_FULL, FAIL_REASON.MISSING_LEADER)

_StoredRecord = tuple[bytes, int, int, int]
"""value, create_revision, mod_revision, version"""
_ABSENT_RECORD: Final[_StoredRecord] = (b"", 0, 0, 0)

_ChangeResult = tuple[str, int, int]
"""The outcome ("done", "unmet" or "absent"), the revision and the version. Both numbers are 0 unless it is "done"."""


class Peer(TCPNode):
    """A peer that is identified by its address, but dialed through the port of its proxy."""

    def __init__(self, address: str, dialed: str) -> None:
        super().__init__(address)
        self._dialed_port = int(dialed.rpartition(":")[2])

    @property
    def port(self) -> int:
        """The port that the library dials."""
        return self._dialed_port


class Store(SyncObj):
    """The replicated state machine."""

    def __init__(self, own_name: str, others: list[Peer], journal: Path) -> None:
        super().__init__(TCPNode(own_name), others, SyncObjConf(journalFile=str(journal)))
        # Attributes set after the library's constructor are replicated state.
        self.data: dict[bytes, _StoredRecord] = {}
        self.revision = 0
        self.results: dict[str, _ChangeResult] = {}  # by the name of the write

    @replicated
    def change(self, key: bytes, value: bytes | None, condition: int | None, name: str | None) -> _ChangeResult:
        """Put `key`, or delete it if `value` is None, and return the outcome, the revision and the version.

        `condition` is the mod_revision that the key must have, or 0 if it must be absent.
        `name` is the idempotency key: a repeated call with the same name returns the first call's result.
        """
        if name in self.results:
            return self.results[name]
        answer = self._change(key, value, condition)
        if name is not None:
            self.results[name] = answer
        return answer

    def _change(self, key: bytes, value: bytes | None, condition: int | None) -> _ChangeResult:
        _, create_revision, mod_revision, version = self.data.get(key, _ABSENT_RECORD)
        if condition is not None and condition != mod_revision:
            return "unmet", 0, 0
        if value is None and key not in self.data:
            return "absent", 0, 0

        self.revision += 1
        if value is None:
            del self.data[key]
            return "done", self.revision, version
        self.data[key] = (value, create_revision or self.revision, self.revision, version + 1)
        return "done", self.revision, version + 1

    @replicated
    def lookup(self, key: bytes, prefix: bool) -> tuple[int, list[tuple[bytes, _StoredRecord]]]:
        """Read through the log: return the revision, and the record of `key` or of all keys with that prefix."""
        return self.lookup_locally(key, prefix)

    def lookup_locally(self, key: bytes, prefix: bool) -> tuple[int, list[tuple[bytes, _StoredRecord]]]:
        """Like `lookup`, from this node's applied state."""
        revision = self.revision
        if not prefix:
            items = [(key, self.data[key])] if key in self.data else []
            return revision, items

        all_items = list(self.data.items())  # a copy, because the library's thread may change the data
        return revision, sorted((name, record) for name, record in all_items if name.startswith(key))


class HttpApi:
    """The HTTP API over a store. `names` maps peer addresses to node names."""

    def __init__(self, store: Store, own_name: str, names: dict[str, str]) -> None:
        self._store = store
        self._own_name = own_name
        self._names = names

    def app(self) -> web.Application:
        """Return the application with its routes."""
        app = web.Application(middlewares=[_error_middleware], client_max_size=2 << 20)
        app.add_routes(
            [
                web.get("/readyz", self.ready),
                web.get("/v1/cluster", self.cluster),
                web.get("/v1/kv", self.range),
                web.get("/v1/kv/{key:.+}", self.get),
                web.put("/v1/kv/{key:.+}", self.change),
                web.delete("/v1/kv/{key:.+}", self.change),
                web.post("/v1/sessions", self.session),
                web.delete("/v1/sessions/{number}", self.session),
            ]
        )
        return app

    async def ready(self, _request: web.Request) -> web.Response:
        """Respond with 200 if the node has a leader, or else 503."""
        if self._store.isReady():
            return web.Response(text="ready")
        return web.json_response({"detail": "has no leader yet"}, status=503)

    async def session(self, _request: web.Request) -> web.Response:
        """Return a random session number. This server keeps no other session state."""
        return web.json_response({"session": secrets.randbits(52)})

    async def cluster(self, _request: web.Request) -> web.Response:
        """Return this node's cluster view. The digest is omitted if an entry was applied while computing it."""
        store = self._store
        status = store.getStatus()
        revision = store.revision
        index = store.raftLastApplied
        digest = hashlib.sha256(repr(sorted(store.data.items())).encode()).hexdigest()[:16]
        own_digest = {"index": index, "value": digest} if index == store.raftLastApplied else None

        members = []
        for address, name in self._names.items():
            is_this_node = name == self._own_name
            role = _ROLES[status["state"]] if is_this_node else "follower"
            members.append(
                {
                    "name": name,
                    "role": role,
                    "voter": True,
                    "reachable": True,
                    "http": None,
                    "peer": address,
                    "match_index": None,
                    "applied_index": index if is_this_node else None,
                    "intents_pending": 0,
                    "digest": own_digest if is_this_node else None,
                }
            )

        leader = status["leader"]
        return web.json_response(
            {
                "cluster_id": "stock",
                "node": self._own_name,
                "term": status["raft_term"],
                "revision": revision,
                "leader": None if leader is None else self._names.get(leader.id),
                "alarms": [],
                "commit_index": status["commit_idx"],
                "members": members,
            }
        )

    async def get(self, request: web.Request) -> web.Response:
        """Respond with the key's record, or with 404 if the key is absent."""
        key = _key(request)
        _, items = await self._lookup(request, key, prefix=False)
        if not items:
            raise NotFound("there is no such key", read=True)
        return web.json_response(record_json(*_record(items[0])))

    async def range(self, request: web.Request) -> web.Response:
        """Respond with all keys that have the requested prefix, without paging."""
        revision, items = await self._lookup(request, _query(request, "prefix"), prefix=True)
        records = [record_json(*_record(item)) for item in items]
        return web.json_response({"revision": revision, "count": len(items), "cursor": None, "records": records})

    async def _lookup(self, request: web.Request, key: bytes, *, prefix: bool) -> Any:
        if request.query.get("level") != "one":
            return await self._propose(request, lambda done: self._store.lookup(key, prefix, callback=done))

        min_revision = int(request.query.get("min_revision", 0))
        deadline = time.monotonic() + _timeout_s(request)
        while self._store.revision < min_revision:
            if time.monotonic() >= deadline:
                raise DeadlineExceeded(f"revision {min_revision} is not here yet", read=True)
            await asyncio.sleep(_POLL_S)
        return self._store.lookup_locally(key, prefix)

    async def change(self, request: web.Request) -> web.Response:
        """Handle a PUT or DELETE request by proposing the write to the replicated log."""
        key = _key(request)
        name: str | None
        if "KV-Session" in request.headers:
            # The header's last field is left out, because it may change between retries.
            name, _, _ = request.headers["KV-Session"].rpartition("/")
        else:
            name = request.headers.get("Idempotency-Key")

        if request.query.get("level") == "one":
            raise BadRequest("the published library has no level ONE")

        condition = None
        if "If-Match" in request.headers:
            condition = int(request.headers["If-Match"].strip('"'))
        elif "If-None-Match" in request.headers:
            condition = 0  # the key must be absent
        value = await request.read() if request.method == "PUT" else None

        outcome, revision, version = await self._propose(
            request, lambda done: self._store.change(key, value, condition, name, callback=done)
        )
        if outcome == "unmet":
            raise PreconditionFailed("the condition does not hold")
        if outcome == "absent":
            raise NotFound("there is no such key")

        level = Level(request.query.get("level", "quorum"))
        majority = len(self._names) // 2 + 1
        result = WriteResult(
            key, revision, version, level, required=majority, acked=majority, outcome="committed", receipt=None
        )
        return web.json_response(result.to_json())

    async def _propose(self, request: web.Request, propose: Callable[[Callable[..., None]], None]) -> Any:
        """Propose a command and return the state machine's result. The library calls back from its own thread."""
        loop = asyncio.get_running_loop()
        answer: asyncio.Future[tuple[Any, int]] = loop.create_future()

        def settle(result: Any, reason: int) -> None:
            if not answer.done():
                answer.set_result((result, reason))

        def on_result(result: Any, reason: int) -> None:
            loop.call_soon_threadsafe(settle, result, reason)

        propose(on_result)
        read = request.method == "GET"
        try:
            result, reason = await asyncio.wait_for(answer, _timeout_s(request))
        except TimeoutError:
            raise DeadlineExceeded("the library has not answered", read=read) from None

        if reason in _NOT_APPLIED_REASONS:
            raise NoLeader(f"the library refuses: {reason}", read=read)
        if reason != FAIL_REASON.SUCCESS:
            raise DeadlineExceeded(f"the library abandoned the command: {reason}", read=read)
        return result


@web.middleware
async def _error_middleware(request: web.Request, handler: Callable[[web.Request], Any]) -> web.StreamResponse:
    try:
        answer: web.StreamResponse = await handler(request)
    except KvError as error:
        body = json.dumps(error.to_problem())
        return web.Response(text=body, status=error.status, content_type="application/problem+json")
    return answer


def _key(request: web.Request) -> bytes:
    return unquote_to_bytes(request.rel_url.raw_path.removeprefix("/v1/kv/"))


def _query(request: web.Request, name: str) -> bytes:
    return request.query.get(name, "").encode()


def _timeout_s(request: web.Request) -> float:
    return int(request.query.get("timeout_ms", _TIMEOUT_MS)) / 1_000


def _record(item: tuple[bytes, _StoredRecord]) -> tuple[bytes, Record]:
    key, (value, created, modified, version) = item
    return key, Record(value, created, modified, version, lease=0, stamp=ZERO_STAMP)


def main() -> int:
    """Run one node of the cluster whose directory is the parent of the working directory."""
    parser = argparse.ArgumentParser(prog=f"python -m {PROGRAM}")
    parser.add_argument("serve", choices=["serve"])
    for option in ("--name", "--data-dir", "--listen", "--listen-peer"):
        parser.add_argument(option, required=True)
    args, _ = parser.parse_known_args()

    for address in (args.listen, args.listen_peer):
        if address.rpartition(":")[0] != HOST:
            print(f"{address}: the published library runs what it is sent; it listens on {HOST} only", file=sys.stderr)
            return 2

    topology = Topology.load(Path.cwd().parent)
    peers = [node for node in topology.nodes if node.name != args.name]
    others = [Peer(node.peer, topology.dial_address(args.name, node.name)) for node in peers]
    data_dir = Path(args.data_dir)
    data_dir.mkdir(parents=True, exist_ok=True)
    store = Store(args.listen_peer, others, data_dir / "journal.bin")

    api = HttpApi(store, args.name, {node.peer: node.name for node in topology.nodes})
    web.run_app(api.app(), host=HOST, port=int(args.listen.rpartition(":")[2]), print=None)
    store.destroy()
    return 0


if __name__ == "__main__":
    sys.exit(main())

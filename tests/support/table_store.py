"""Runs the rows of the tables in tests/sim/tables against simulated nodes, on virtual time.

A row is a call of the Python client, written as `call.put("k", "v")`, or a command line of `kv`, in which
`<<< TEXT` is standard input. FOLLOWER, LEASE, RECEIPT and NOW stand for values that are known only at run time.
"""

import inspect
import io
import json
import random
import re
import shlex
from contextlib import nullcontext, redirect_stderr, redirect_stdout
from datetime import UTC, datetime
from functools import partial, partialmethod
from typing import NamedTuple
from unittest.mock import patch

from kvcli import main
from kvstore.client import AsyncClient, KeyPart, txn
from kvstore.client.retry import Pacing
from kvstore.client.transport import Request
from kvstore.errors import KvError, LocalError
from kvstore.http.routes import match_path
from kvstore.model.dumps import StreamEvent
from kvstore.model.features import LEVEL
from kvstore.testing import SimCluster
from kvstore.testing.cluster import silence_logs
from tests.support.cli.command_tree import COMMAND_TREE
from tests.support.servers.simulated_http import HttpHosts
from tests.support.servers.wiretap import Wiretap

FOLLOWER = "$FOLLOWER"
LEASE = "$LEASE"
RECEIPT = "$RECEIPT"
NOW = "$NOW"
METHODS = {name: each for name, each in inspect.getmembers(AsyncClient, inspect.isfunction) if name[0] != "_"}
KEYS = ["a", "k/1", "k/2", "k/3", "z"]
USED_IDEMPOTENCY_KEY = "used"
PASSWORD = "a-long-password"


def name_of(row):
    """The method or the command of a row: "put", or "kv lease grant"."""
    if isinstance(row, str):
        return max((f"kv {path}" for path in COMMAND_TREE if f"{row} ".startswith(f"kv {path} ")), key=len)
    return row[0]


def row_id(row):
    """A test id without the addresses of objects, which differ between processes."""
    return str(row).removeprefix("call.").partition(" at 0x")[0][:100]


def route_of(request):
    """The route of a request's text: "PUT /v1/kv/{key}"."""
    method, target, _ = request.split(" ", 2)
    return f"{method} {match_path(target.partition('?')[0])[0]}"


class Finished(NamedTuple):
    """The result of a command."""

    exit_code: int
    output: str
    messages: str


def names_in(result):
    """The names of sample keys and the ids of events that a result shows, in order."""
    text = result.output if isinstance(result, Finished) else str(result)
    return re.findall(r"(?<![\w-])(?:[asz]|k/\d+|\d-\d+)(?![\w-])", text)


class TableStore:
    """A simulated cluster whose clients connect to its first leader, `leader`."""

    def __init__(self, nodes=1, feature_level=LEVEL):
        silence_logs()
        names = [f"n{number + 1}" for number in range(nodes)]
        cluster = SimCluster(names, segment_bytes=1 << 16)
        self.cluster = cluster
        if feature_level < LEVEL:
            cluster.feature_levels_max = dict.fromkeys(names, feature_level)
        self.wiretap = Wiretap(HttpHosts(cluster))
        cluster.loop.network = self.wiretap

        cluster.start_all()
        while not cluster.leader() or cluster.node(cluster.leader()).machine.feature_level < feature_level:
            assert cluster.time.now < 60, "the cluster did not start"
            cluster.run_for(0.05)

        self.leader = cluster.leader()
        self.followers = [name for name in names if name != self.leader]
        self._endpoint = f"http://{self.leader}:80"
        self._pacing = Pacing(cluster.loop.time, uniform=random.Random(0).uniform)
        self._variables = {FOLLOWER: min(self.followers, default="absent")}

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.cluster.close()

    def with_samples(self):
        """Add the data that rows refer to, and return the store.

        KEYS get the value 1 at revision 1, and k/1 the value 2 at revision 2. The stream s has the events 1-0 to 3-0
        and the group g. The user u has the role r, which may read from b to c.
        """
        self.run_with_client(self._add_samples, sessions=False)
        return self

    async def _add_samples(self, kv):
        await kv.txn(then=[txn.Put(key, "1") for key in KEYS], idempotency_key=USED_IDEMPOTENCY_KEY)
        self._variables[RECEIPT] = (await kv.put("k/1", "2", level="one")).receipt
        self._variables[LEASE] = await kv.grant(3600)
        await kv.restore([KeyPart(b"s", "stream", [StreamEvent(f"{ms}-0", ((b"f", b"v"),)) for ms in (1, 2, 3)])])
        await kv.add_group("s", "g", start="0")

        await kv.add_user("u")
        await kv.add_role("r")
        await kv.grant_role("u", "r")
        await kv.grant_permission("r", ["read"], start="b", end="c")
        self._variables[NOW] = datetime.fromtimestamp(self.cluster.node(self.leader).clock.wall_ms() / 1000, UTC)

    def client(self, **options):
        """A new client on virtual time."""
        return AsyncClient(self._endpoint, pacing=self._pacing, **options)

    def run_with_client(self, work, **options):
        """The result of `await work(client)`, with a new client that has these options."""

        async def run():
            async with self.client(**options) as client:
                return await work(client)

        return self.cluster.run(run())

    def run(self, row, **options):
        """`Finished` for a command. For a call, its result or its error; `options` are those of its client."""
        self.wiretap.requests.clear()
        if isinstance(row, str):
            return self._run_command(row)
        return self.run_with_client(partial(self.call, row), **options)

    async def call(self, row, client):
        """The result or the error of a call. A batch gives its first error, if it has one."""
        name, arguments, options = row
        options = {option: self._resolved(value) for option, value in options.items()}
        try:
            result = await _completed(name, getattr(client, name)(*map(self._resolved, arguments), **options))
        except (KvError, LocalError) as error:
            return error
        if name == "batch":
            return next((each for each in result if isinstance(each, Exception)), result)
        return result

    def http(self, method, target, body=None, headers=()):
        """The status and the JSON of the response to a plain HTTP request. `body` is bytes, or a document."""
        headers = {"Accept": "application/json", **dict(headers)}
        if not isinstance(body, (bytes, type(None))):
            body = json.dumps(body).encode()
            headers["Content-Type"] = "application/json"
        path, _, query = target.partition("?")
        request = Request(method, path, query, headers, body, write=method != "GET")

        reply = self.run_with_client(lambda kv: kv._transport.send(self._endpoint, request, total_s=10, idle_s=10))
        return reply.status, json.loads(reply.body)

    def keys(self):
        """The names of all keys, of all types, read from the state machine."""
        return sorted(name.decode() for name in self.cluster.node(self.leader).machine.contents.names(b"", None))

    def values(self):
        """The value of each of `keys`; None if it is not a string."""
        machine = self.cluster.node(self.leader).machine
        return {key: getattr(machine.get(key.encode()), "value", None) for key in self.keys()}

    def _resolved(self, value):
        return self._variables.get(value, value) if isinstance(value, str) else value

    def _run_command(self, line):
        silence_logs()  # logging is reset after each test, and the nodes of a shared store would log to `output`
        line, _, stdin = line.partition(" <<< ")
        arguments = [str(self._resolved(word)) for word in shlex.split(line)[1:]]
        output = _text_file("")
        messages = _text_file("")

        with (
            patch("asyncio.run", self.cluster.run),
            patch("uvloop.run", self.cluster.run),
            patch("asyncio.Runner", lambda: nullcontext(self.cluster)),
            patch.object(AsyncClient, "__init__", partialmethod(AsyncClient.__init__, pacing=self._pacing)),
            patch("sys.stdin", _text_file(stdin)),
            redirect_stdout(output),
            redirect_stderr(messages),
        ):
            exit_code = main.run(["--endpoints", self._endpoint, *arguments])
        return Finished(exit_code, output.buffer.getvalue().decode(), messages.buffer.getvalue().decode())


def _text_file(text):
    return io.TextIOWrapper(io.BytesIO(text.encode()), encoding="utf-8", write_through=True)


async def _completed(method, returned):
    """Await, enter or iterate what a method has returned. Of an endless iterator, take only the first item."""
    if method in ("watch", "follow"):
        return [await anext(returned)]
    if hasattr(returned, "__aenter__"):
        async with returned as entered:
            return entered
    if inspect.isasyncgen(returned):
        return [item async for item in returned]
    return await returned

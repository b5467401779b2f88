"""`InProcessStore`: one real node in a thread of the test's own process, with its files in memory.

```python
with InProcessStore() as store, store.client() as client:
    client.put("code", "4711", ttl=300)
    store.advance(301)
    assert client.get("code") is None
```

State machine, consensus and protocols are those of `kv serve`, and clients connect over loopback. Only the disk and the
node's clock are replaced.
"""

import asyncio
import random
import threading
from collections.abc import Callable, MutableMapping
from contextlib import AsyncExitStack, suppress
from functools import partial
from itertools import islice
from types import TracebackType
from typing import Any, Final, Self

import structlog

from kvstore import limits
from kvstore.auth import Authenticator
from kvstore.client import AsyncClient, Client, Duration, config
from kvstore.client._blocking.runner import LoopThread
from kvstore.client.arguments import seconds
from kvstore.errors import LeaseNotFound, Outcome
from kvstore.model import commands, steps
from kvstore.model.features import LEVEL
from kvstore.node.base.directory import Bootstrap, open_directory
from kvstore.node.node import Node
from kvstore.raft.context import RaftSettings
from kvstore.redis import RedisServer
from kvstore.telemetry.metrics import Metrics
from kvstore.testing.disk import SimDisk
from kvstore.testing.write_faults import FaultyHttpServer, WriteFault
from kvstore.transport.interfaces import Peer
from kvstore.transport.messages import Message
from kvstore.util.clock import SystemClock

_HOST: Final = "127.0.0.1"
_NAME: Final = "n1"
_SEGMENT_BYTES: Final = 64 << 10
_TIMEOUT_S: Final = 60.0
_POLL_S: Final = 0.001
# At least a second in all, because TCP may delay the acknowledgement of a popped element by up to 0.5 s.
_POP_POLLS_MAX: Final = 1_000


class InProcessStore:
    """An empty single-node store for tests. It runs until `close`, or until the end of its `with` block.

    Any thread may use it. `endpoint` is its URL for `Client`, `AsyncClient` and KV_ENDPOINTS, and `redis_url` its URL
    for Redis clients.
    """

    def __init__(self) -> None:
        self._clock = _AdjustableClock()
        self._exit_stack = AsyncExitStack()
        self._clients: list[Client] = []
        self._thread = LoopThread()
        try:
            self._thread.run(self._start())
        except BaseException:
            self.close()
            raise
        self.endpoint = f"http://{_HOST}:{self._http.address[1]}"
        self.redis_url = f"redis://{_HOST}:{self._redis.address[1]}"

    @property
    def environment(self) -> dict[str, str]:
        """Variables that make `Client.from_env()` and `kv` use this store. Conflicting ones are set to ""."""
        unset = {f"KV_{name.upper()}": "" for name in (*config.NAMES, "url", "config")}
        return unset | {"KV_ENDPOINTS": self.endpoint}

    def client(self, **options: Any) -> Client:
        """A `Client` with these options. It is closed with the store."""
        client = Client(self.endpoint, **options)
        self._clients.append(client)
        return client

    def async_client(self, **options: Any) -> AsyncClient:
        """An `AsyncClient` with these options, for `async with`."""
        return AsyncClient(self.endpoint, **options)

    def advance(self, duration: Duration) -> None:
        """Moves the store's clock forward, and returns when everything that expired has been deleted.

        The clients' clocks do not move, so clients send no keepalives meanwhile. A lock is lost if `duration` exceeds
        its `ttl`.
        """
        duration_s = seconds("duration", duration)
        if not 0 <= duration_s < float("inf"):
            raise ValueError(f"'duration' must be finite and not negative, not {duration_s}")
        self._thread.run(self._advance(duration_s))

    def fail_next_write(self, outcome: Outcome = "not_applied", *, applied: bool | None = None) -> None:
        """Makes the next write of a `Client` or `AsyncClient` fail, as if its retries had failed too.

        "not_applied" raises NoQuorum. "committed" raises DeadlineExceeded, and the write takes effect. "unknown" raises
        DeadlineExceeded, and `applied` decides whether it takes effect. Each call fails one more write.
        """
        self._http.faults.append(WriteFault.for_outcome(outcome, applied))

    def clear(self) -> None:
        """Deletes all keys, streams and leases, and any pending injected failures. Clients stay connected."""
        self._http.faults.clear()
        self._thread.run(self._clear())

    def close(self) -> None:
        """Closes the clients that `client()` created, and discards the store. Can be called repeatedly."""
        while self._clients:
            self._clients.pop().close()
        self._thread.close(self._exit_stack.aclose())

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    async def _start(self) -> None:
        loop = asyncio.get_running_loop()
        rng = random.SystemRandom()
        self._exit_stack.callback(_mute_this_thread())

        bootstrap = Bootstrap(_NAME, {_NAME: f"{_HOST}:0"}, "", None)
        node = Node(
            opened=open_directory(SimDisk(), "data", bootstrap, rng, segment_bytes=_SEGMENT_BYTES),
            settings=RaftSettings(),
            clock=self._clock,
            rng=rng,
            loop=loop,
            offload=_run_now,
            executor=_InlineDisk(loop),
            hints_executor=_InlineDisk(loop),
            on_members=lambda _configuration: None,
            on_failure=lambda _error: None,  # the node has logged it, and fails all further requests
        )
        self._node = node
        self._exit_stack.push_async_callback(node.close)

        authenticator = Authenticator(node, clock=node.clock)
        self._exit_stack.callback(authenticator.close)
        metrics = Metrics()
        options: dict[str, Any] = {"listen": (_HOST, 0), "gate": authenticator, "shutdown_s": 0.0, "drain_s": 0.0}
        self._http = FaultyHttpServer(node, metrics, **options)
        self._redis = RedisServer(node, metrics, flush_all=True, **options)
        for server in (self._http, self._redis):
            await server.start()
            self._exit_stack.push_async_callback(server.close)

        node.start(_NoPeers(), f"http://{_HOST}:{self._http.address[1]}")
        await _wait_until(lambda: node.machine.feature_level == LEVEL)

    async def _advance(self, duration_s: float) -> None:
        node = self._node
        await _wait_until(lambda: not node.hints_pending)  # a time to live at level ONE begins with the handoff
        await self._settle_pops()
        self._clock.offset_s += duration_s
        node.leases.advance(duration_s)
        node.expiry.check()
        await _wait_until(lambda: not node.expiry.overdue_s and not node.leases.overdue)

        # Sessions and idempotency keys age only when an entry is applied. Revoking an unknown lease is a harmless one.
        with suppress(LeaseNotFound):
            await self._write(commands.revoke(limits.REVISION_MAX))

    async def _settle_pops(self) -> None:
        """Wait until the clients' pops are settled, so that a jump of the clock returns no element to its queue.

        On a cluster that happens long before an element would return. Only a reply that its client does not accept
        stays unsettled.
        """
        for _ in range(_POP_POLLS_MAX):
            if not self._node.machine.collections.handouts:
                return
            await asyncio.sleep(_POLL_S)

    async def _clear(self) -> None:
        machine = self._node.machine
        await _wait_until(lambda: not self._node.hints_pending)  # their keys are not in the state yet
        await self._delete_keys()  # so that nothing more is popped
        while popped := tuple(islice(machine.collections.handouts, limits.REDIS_FLUSHED_KEYS_MAX)):
            await self._write(commands.atomic_batch((), [steps.Release(names=(), handouts=popped)]))
        await self._delete_keys()  # elements that have returned meanwhile
        for lease in list(machine.leases):
            with suppress(LeaseNotFound):
                await self._write(commands.revoke(lease))

    async def _delete_keys(self) -> None:
        machine = self._node.machine
        while names := list(islice(machine.contents.names(b"", None), limits.REDIS_FLUSHED_KEYS_MAX)):
            unique_names = dict.fromkeys(names)  # a string and a stream can share a name
            await self._write(commands.atomic_batch((), [steps.Delete((name,)) for name in unique_names]))

    async def _write(self, op: commands.Op) -> None:
        auth = self._node.auth
        await self._node.write(commands.checked(op, auth.revision if auth.enabled else 0), timeout_s=_TIMEOUT_S)


class _AdjustableClock:
    """The system's clocks, advanced by `offset_s` seconds. The time of day is read only once, so that it neither stops
    nor jumps when a test freezes the application's time.
    """

    def __init__(self) -> None:
        self.offset_s = 0.0
        self._wall_offset_us = max(SystemClock().wall_us(), 0) - int(self.monotonic() * 1e6)

    def monotonic(self) -> float:
        return SystemClock.monotonic() + self.offset_s

    def wall_ms(self) -> int:
        return self.wall_us() // 1000

    def wall_us(self) -> int:
        return self._wall_offset_us + int(self.monotonic() * 1e6)


class _NoPeers:
    """The peer transport of a node without peers."""

    def send(self, peer: str, message: Message) -> bool:
        return False

    def flush(self, peer: str) -> None:
        pass

    def peer(self, name: str) -> Peer | None:
        return None

    def refusal(self, name: str) -> str | None:
        return None


class _InlineDisk:
    """A `DiskExecutor` that runs disk work at once on the event loop, since a disk in memory never blocks."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._done: Callable[[], None] | None = None

    def start(self, work: Callable[[], None], done: Callable[[OSError | None], None]) -> None:
        work()
        self._done = partial(done, None)
        self._loop.call_soon(self.finish)

    def start_and_wait(self, work: Callable[[], None], done: Callable[[OSError | None], None], wait_s: float) -> None:
        self.start(work, done)
        self.finish()

    def finish(self) -> None:
        done = self._done
        self._done = None
        if done is not None:
            done()


async def _run_now(work: Callable[[], Any]) -> Any:
    return work()


async def _wait_until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(_TIMEOUT_S):
        while not condition():
            await asyncio.sleep(_POLL_S)


def _mute_this_thread() -> Callable[[], None]:
    """Drops the node's log lines below errors, and leaves the application's own use of structlog as it is. Returns the
    function that undoes this.
    """
    thread = threading.get_ident()

    def drop(_logger: object, method: str, event: MutableMapping[str, Any]) -> MutableMapping[str, Any]:
        if threading.get_ident() == thread and method in ("debug", "info", "warning"):
            raise structlog.DropEvent
        return event

    processors = structlog.get_config()["processors"]
    if not isinstance(processors, list):
        return lambda: None  # the application's processors cannot be changed in place, so nothing is muted
    processors.insert(0, drop)
    return partial(processors.remove, drop)

"""Writes that are acknowledged up to the moment of a crash, and the reads that must find them afterwards.

The workloads pause between their operations, and wait at a node that has no majority. So by chance alone, few of their
writes are pending or just acknowledged when a node dies.
"""

import asyncio
import itertools
import time
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from typing import Final

from kvjepsen.checking.probes import SURVIVAL, Outcome
from kvjepsen.nemesis.fault import READY_S_MAX, FaultContext
from kvjepsen.programs.small_sizes import SEGMENT_BYTES
from kvjepsen.run.observer import gather_all, in_thread
from kvstore.client import AsyncClient, LevelName
from kvstore.errors import KvError, LocalError
from kvstore.util.tasks import Tasks

_KEYS_PER_WRITER: Final = 16
_PAUSE_S: Final = 0.02
_REQUEST_S_MAX: Final = 2.0
_WRITES_MIN: Final = 4
_WRITING_S_MAX: Final = 3.0
_VALUE_BYTES: Final = (16, 16, SEGMENT_BYTES // 3, SEGMENT_BYTES + 1_000)

Writer = tuple[str, LevelName]  # its node and its level


class LastWrites:
    """Writers that each put rising numbers at one node and level, some of them in values larger than a small segment.

    Each of `nodes` has a writer at each of `levels`.
    """

    def __init__(self, context: FaultContext, nodes: Sequence[str], levels: Sequence[LevelName]) -> None:
        self._context = context
        self._prefix = context.new_prefix()
        self._acknowledged: dict[Writer, dict[str, int]] = {writer: {} for writer in itertools.product(nodes, levels)}
        self._counts: Counter[Writer] = Counter()

    @asynccontextmanager
    async def writing(self) -> AsyncIterator[None]:
        """Write during the block, which begins once every writer has had a few acknowledgements, or time for them."""
        async with Tasks("last writes") as tasks:
            for node, level in self._acknowledged:
                tasks.start(self._write(node, level))

            deadline = time.monotonic() + _WRITING_S_MAX
            while any(self._counts[writer] < _WRITES_MIN for writer in self._acknowledged):
                if time.monotonic() >= deadline:
                    break
                await asyncio.sleep(_PAUSE_S)
            yield

    async def _write(self, node: str, level: LevelName) -> None:
        errors = 0  # a failed write may still take effect, so later ones go to other keys
        async with self._context.client_of([node], _REQUEST_S_MAX) as client:
            for number in itertools.count():
                key = f"{self._prefix}{node}/{level}/{errors}/{number % _KEYS_PER_WRITER}"
                value = (b"%d" % number).ljust(_VALUE_BYTES[number % len(_VALUE_BYTES)])
                try:
                    await client.put(key, value, level=level)
                except KvError, LocalError:
                    errors += 1
                else:
                    self._acknowledged[node, level][key] = number
                    self._counts[node, level] += 1
                await asyncio.sleep(_PAUSE_S)

    async def restart_cut_off(self, names: Sequence[str]) -> None:
        """Start these dead nodes without their links, so that no peer can make up for what a disk has lost.

        At ONE, each must then show its own writes at ONE, and all writes at ALL. It then takes new writes at ONE,
        while it still holds the older ones and while it hands those off. Ends with `check_healed`. Raises NotReady.
        """
        context = self._context
        new_writes = LastWrites(context, names, ("one",))

        async def restart(name: str) -> None:
            await in_thread(context.cluster.start, name)
            await context.wait_until_responding(name)
            writers = [writer for writer in self._acknowledged if writer == (name, "one") or writer[1] == "all"]
            async with context.client_of([name], _REQUEST_S_MAX, batching=True) as client:
                await asyncio.gather(*(self._check(client, name, writer, "one") for writer in writers))

        async with AsyncExitStack() as writers:
            async with context.cut_off(names):
                await gather_all(map(restart, names))
                await writers.enter_async_context(new_writes.writing())
            await in_thread(context.cluster.wait_ready, context.names, READY_S_MAX)
        await gather_all((self.check_healed(), new_writes.check_healed()))

    async def check_healed(self) -> None:
        """Wait until all nodes are ready. A read at ALL must then show every write. Raises NotReady."""
        context = self._context
        await in_thread(context.cluster.wait_ready, context.names, READY_S_MAX)

        node = context.names[0]
        async with context.client_of([node], READY_S_MAX, batching=True) as client:
            await asyncio.gather(*(self._check(client, node, writer, "all") for writer in self._acknowledged))
            with suppress(KvError, LocalError):  # the keys only make snapshots larger
                await client.delete_range(prefix=self._prefix)

    async def _check(self, client: AsyncClient, node: str, writer: Writer, level: LevelName) -> None:
        """Read the keys of `writer` through `client`, which is connected to `node`, and record the outcome."""
        acknowledged = self._acknowledged[writer]
        values = await asyncio.gather(
            *(client.get_value(key, level=level) for key in acknowledged), return_exceptions=True
        )
        shown = {key: value for key, value in zip(acknowledged, values, strict=True) if isinstance(value, bytes | None)}
        lost = [key for key, value in shown.items() if value is None or int(value) < acknowledged[key]]

        outcome: Outcome = "broken" if lost else "held" if shown else "undecided"
        writes = f"the writes that {writer[0]} acknowledged at {writer[1].upper()}"
        what = f"a read at {level.upper()} of {writes}" + (f" misses {len(lost)}, such as {lost[0]}" if lost else "")
        self._context.record_probe(node, SURVIVAL, what, outcome)

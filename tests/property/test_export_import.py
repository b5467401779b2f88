"""An export of any store, imported into another, gives an equal store."""

import asyncio
import io
from unittest.mock import patch

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvcli.display.progress import Progress
from kvcli.transfer.data_files import from_file
from kvcli.transfer.exporter import Exporter
from kvcli.transfer.importer import Importer
from kvstore import limits
from kvstore.model import commands, steps, stream_actions, streams
from kvstore.model.streams import event_id
from tests.support.servers.memory_store import MemoryStore
from tests.support.store.keyspace import apply, contents, new_store, serving

DAY_MS = 86_400_000
ELAPSED_MS_MAX = 600_000

names = st.sampled_from([b"a", b"a\0", b"a/b", b"__db1__:q", b"\xff\xfe", "ü".encode(), b"aGVsbG8="])
data = (
    st.binary(max_size=6)
    | st.lists(st.sampled_from('a"\\\n\0\x7f\u2028é😀')).map(lambda chars: "".join(chars).encode())
    | st.sampled_from([b"1.10", b"inf", b"x" * 90])
)
scores = st.floats(allow_nan=False)
ttls = st.integers(1, 400).map(lambda days: days * DAY_MS)
ids = st.builds(event_id, st.integers(1, 6), st.sampled_from([0, (1 << 64) - 1]))
groups = st.sampled_from([b"g", b"\xff"])


def flat_lists(*parts):
    return st.lists(st.tuples(*parts), min_size=1, max_size=9).map(lambda rows: sum(rows, ()))


def step(kind, *arguments):
    return st.builds(kind, st.tuples(names), *arguments).map(lambda each: [commands.atomic_batch((), [each])])


@st.composite
def stream(draw):
    name = draw(names)
    zero = st.just(0)
    packed = flat_lists(data, data).map(streams.pack_fields)
    changes = [
        stream_actions.Add(each, draw(packed), trim=None, must_exist=0)
        for each in sorted(draw(st.sets(ids, max_size=8)))
    ]
    cursors = ids | st.just(streams.FIRST_ID)
    changes += [
        stream_actions.CreateGroup(group, draw(cursors), read=-1, create_stream=1)
        for group in sorted(draw(st.sets(groups)))
    ]

    read = st.builds(stream_actions.ReadNew, groups, data, st.integers(1, 5), st.just(1 << 20), zero)
    later = st.one_of(
        st.builds(stream_actions.Delete, flat_lists(ids)),
        st.builds(stream_actions.Trim, st.builds(stream_actions.KeepNewest, st.integers(0, 3), zero)),
        st.builds(stream_actions.Ack, groups, st.tuples(ids)),
        st.builds(stream_actions.SetBounds, st.integers(0, 9), zero, zero, st.integers(0, 1)),
    )

    return [
        *(commands.stream(name, action) for action in changes),
        *(commands.consume(name, request) for request in draw(st.lists(read, max_size=3))),
        *(commands.stream(name, action) for action in draw(st.lists(later, max_size=3))),
    ]


writes = st.one_of(
    step(steps.Put, data, st.just(0) | ttls),
    step(steps.Push, st.just(0), flat_lists(data), st.just(0)),
    step(steps.HashSet, flat_lists(data, data), st.just(0)),
    step(steps.SetAdd, flat_lists(data)),
    step(steps.Score, flat_lists(data, scores), st.just(0)),
    step(steps.Expire, ttls, st.just(steps.ALWAYS)),
    st.builds(lambda key, value, ttl_ms: [commands.put(key, value, ttl_ms=ttl_ms)], names, data, st.just(DAY_MS)),
    stream(),
)
stores = st.lists(writes, max_size=14)


def build_store(operations, deadlines: bool) -> MemoryStore:
    store = new_store(deadlines=deadlines)
    for op in (op for ops in operations for op in ops):
        apply(store, op)
    return store


async def export_and_import(source: MemoryStore, target: MemoryStore, form: str) -> None:
    async with serving(source) as reader, serving(target) as writer:
        exporter = Exporter(form, b"")
        parts = [exporter.encode(part) async for part in reader.dump(b"")]
        file = b"".join(parts) + exporter.end()

        importer = Importer(writer, level="quorum", in_flight=4, give_up_s=60, progress=Progress("imported"))
        summary = await importer.run(from_file(io.BytesIO(file), "export"))

    assert (summary.problems, summary.exit_code, exporter.messages()) == ([], 0 if exporter.keys else 1, [])
    assert summary.keys == exporter.keys == len(contents(source.machine))


@pytest.mark.parametrize("examples", [20, pytest.param(1_000, marks=pytest.mark.long)])
def test_export_and_import_give_an_equal_store(examples: int) -> None:
    @settings(max_examples=examples)
    @given(
        stores,
        st.booleans(),
        st.sampled_from(["ndjson", "json"]),
        st.sampled_from([2, 1_000]),
        st.sampled_from([60, 1 << 20]),
    )
    def check(operations, deadlines, form, elements_max, bytes_max):
        source = build_store(operations, deadlines)
        target = new_store()
        source.now_ms += DAY_MS // 2 * deadlines
        apply(source, commands.expire_keys(0))
        target.advance_log_time(DAY_MS)  # no delivery lies in its future

        with patch.multiple(limits, DUMP_ELEMENTS_MAX=elements_max, DUMP_BYTES_MAX=bytes_max):
            asyncio.run(export_and_import(source, target, form))

        original = contents(source.machine)
        copied = contents(target.machine)
        assert copied.keys() == original.keys()
        for key, (value, ttl_ms) in original.items():
            assert copied[key] == (value, ttl_ms and pytest.approx(ttl_ms, abs=ELAPSED_MS_MAX)), key

    check()

"""Every way to select a range agrees with a list comprehension, wherever its bounds fall, and on every page.

A bound is a key, or lies between two keys. Pages hold two keys, so a bound also falls on the edge of a page.
"""

import base64
from contextlib import closing
from itertools import combinations, combinations_with_replacement, product
from unittest.mock import patch

import pytest

from kvstore import limits
from kvstore.client import txn
from kvstore.etcd import kv as etcd_kv
from kvstore.model import commands
from tests.support.store.sick_nodes import Site

# "b\0" is the very next key after "b", and "c" is the first key after the prefix "b".
KEYS = [b"a", b"b", b"b\0", b"b\xff", b"b\xff\xff", b"c", b"d"]
SELECTIONS = [
    *({"start": start, "end": end} for start, end in combinations([b"a", b"b", b"b\0", b"bb", b"c", b"e"], 2)),
    *({"prefix": prefix} for prefix in (b"b", b"b\xff", b"bb")),
]
PAGE_LIMITS = ["RANGE_LIMIT_DEFAULT", "DUMP_ELEMENTS_MAX", "DELETE_PART_KEYS_MAX", "ETCD_RANGE_PAGE_KEYS_MAX"]


def selected(prefix=b"", start=b"", end=b"\xff"):
    return [key for key in KEYS if key.startswith(prefix) and start <= key < end]


@pytest.fixture
def site():
    with patch.multiple(limits, **dict.fromkeys(PAGE_LIMITS, 2)), closing(Site(size=1)) as site:
        yield site


@pytest.fixture
def kv(site):
    return site.client("n1")


async def put_all(kv, keys=KEYS):
    return (await kv.txn(then=[txn.Put(key, "v") for key in keys])).revision


async def keys_of(items):
    return [item[0] async for item in items]


async def check_strings(kv, bounds, **options):
    """Check the reads that also work in the past, and with pending writes."""
    keys = selected(**bounds)
    assert await keys_of(kv.scan(**bounds, **options)) == keys, bounds
    assert await keys_of(kv.scan(**bounds, **options, reverse=True, limit=3)) == keys[::-1][:3], bounds
    page = await kv.range(**bounds, **options)
    assert (page.count, page.cursor is not None) == (len(keys), len(keys) > 2), bounds


def test_reads_of_the_present(site, kv):
    async def check(bounds):
        keys = selected(**bounds)
        await check_strings(kv, bounds)
        assert await keys_of(kv.list_keys(**bounds)) == await keys_of(kv.dump(**bounds)) == keys, bounds
        assert (await kv.count_keys(**bounds)).strings == len(keys), bounds
        assert (await kv.delete_range(**bounds, dry_run=True)).deleted == len(keys), bounds

        (last,) = (await kv.txn(then=txn.Range(**bounds, limit=2, reverse=True))).results
        assert (list(dict(last.records)), last.count, last.more) == (keys[::-1][:2], len(keys), len(keys) > 2), bounds

    site.run(put_all(kv))
    for bounds in SELECTIONS:
        site.run(check(bounds))


def test_reads_of_the_past(site, kv):
    revision = site.run(put_all(kv))
    site.run(kv.txn(then=[*map(txn.Delete, KEYS[1::2]), txn.Put("bb", "later"), txn.Put("e", "later")]))
    for bounds in SELECTIONS:
        site.run(check_strings(kv, bounds, revision=revision))


def test_reads_with_pending_writes(monkeypatch):
    monkeypatch.setattr(limits, "RANGE_LIMIT_DEFAULT", 2)
    with closing(Site(size=2)) as site:
        kv = site.client(site.names[1])
        site.run(put_all(kv, [*KEYS[::2], "bb", "e"]))
        site.cluster.run_for(0.2)

        # Without a majority, these writes stay pending. Together with the applied ones, they leave exactly KEYS.
        site.cluster.kill(site.names[0])
        for key in KEYS[1::2]:
            site.run(kv.put(key, "v", level="one"))
        for key in ("bb", "e"):
            site.run(kv.delete(key, level="one"))

        for bounds in SELECTIONS:
            site.run(check_strings(kv, bounds, level="one"))
            assert site.run(keys_of(kv.list_keys(**bounds, level="one"))) == selected(**bounds), bounds


async def delete_in_parts(kv, bounds):
    while (await kv.delete_keys(**bounds)).left:
        pass


DELETES = {
    "range": lambda kv, bounds: kv.delete_range(**bounds),
    "transaction": lambda kv, bounds: kv.txn(then=txn.DeleteRange(**bounds)),
    "parts": delete_in_parts,
}


@pytest.mark.parametrize("method", DELETES)
def test_deletes(site, kv, method):
    for bounds in SELECTIONS:
        site.run(put_all(kv))
        site.run(DELETES[method](kv, bounds))
        assert [key for key in KEYS if site.leader.machine.get(key) is None] == selected(**bounds), bounds


def test_keys_of_all_types_are_merged_in_order(site, kv):
    async def check(bounds):
        keys = selected(**bounds)
        assert await keys_of(kv.list_keys(**bounds)) == keys, bounds
        assert [part.key async for part in kv.dump(**bounds) if not part.more] == keys, bounds
        assert sum(await kv.count_keys(**bounds)) == len(keys), bounds

    site.run(put_all(kv, KEYS[::3]))
    redis = site.run(site.protocols.connect("n1"))
    site.run(redis.request(*(("SADD", key, 1) for key in KEYS[1::3])))
    site.run(redis.request(*(("XADD", key, "*", "f", "v") for key in KEYS[2::3])))

    for bounds in SELECTIONS:
        site.run(check(bounds))


ETCD_SPAN = {"key": base64.b64encode(b"a").decode(), "range_end": base64.b64encode(b"d").decode()}


def test_etcd_filters_and_sorts_all_pages_before_it_applies_the_limit(site, kv):
    def read(**options):
        response = site.run(site.protocols.etcd("n1", "range", ETCD_SPAN | options))
        return response.get("kvs", []), response.get("more", False)

    for position in (3, 0, 5, 1, 6, 4, 2, 5, 3, 0):  # keys, creations and modifications each have another order
        site.run(kv.put(KEYS[position], "v"))
    records, _ = read()
    assert [base64.b64decode(record["key"]) for record in records] == KEYS[:-1]

    sort_keys = {
        "KEY": records.index,
        "CREATE": lambda record: int(record["create_revision"]),
        "MOD": lambda record: int(record["mod_revision"]),
    }
    for side, field, target, order in product(("min", "max"), ("CREATE", "MOD"), sort_keys, ("ASCEND", "DESCEND")):
        ordered = sorted(records, key=sort_keys[field])
        bound = {f"{side}_{field.lower()}_revision": sort_keys[field](ordered[2])}
        kept = sorted(ordered[2:] if side == "min" else ordered[:3], key=sort_keys[target], reverse=order == "DESCEND")

        found = read(**bound, sort_target=target, sort_order=order, limit=3)
        assert found == (kept[:3], len(kept) > 3), (bound, target, order)


def test_etcd_reads_all_pages_at_one_revision(site, kv, monkeypatch):
    pages = etcd_kv._pages

    async def put_after_each_page(*arguments):
        async for page in pages(*arguments):
            yield page
            await site.leader.write(commands.put(b"cc", b"later"), timeout_s=1.0)

    site.run(put_all(kv))
    monkeypatch.setattr(etcd_kv, "_pages", put_after_each_page)

    records = site.run(site.protocols.etcd("n1", "range", ETCD_SPAN))["kvs"]

    assert [base64.b64decode(record["key"]) for record in records] == KEYS[:-1]
    assert site.run(kv.get_text("cc")) == "later"


MEMBERS = [2, 4, 6, 8]
# Each command, with the mark of an inclusive bound, and the part of the range that it returns.
REDIS_RANGES = [
    ("ZRANGEBYSCORE scores {low} {high}", "", slice(None)),
    ("ZRANGEBYSCORE scores {low} {high} LIMIT 1 2", "", slice(1, 3)),
    ("ZRANGE scores {high} {low} BYSCORE REV LIMIT 1 2", "", slice(-2, -4, -1)),
    ("ZRANGEBYLEX names {low} {high}", "[", slice(None)),
    ("ZREVRANGEBYLEX names {high} {low} LIMIT 1 2", "[", slice(-2, -4, -1)),
    ("XRANGE stream {low}-1 {high}-1", "", slice(None)),
    ("XREVRANGE stream {high}-1 {low}-1 COUNT 2", "", slice(-1, -3, -1)),
    ("XPENDING stream group {low}-1 {high}-1 3", "", slice(3)),
    ("XPENDING stream group IDLE 0 {low}-1 {high}-1 3 consumer", "", slice(3)),
]


@pytest.fixture
def redis(site):
    """Runs a command at a node that has MEMBERS as scores, names and pending events."""
    connection = site.run(site.protocols.connect("n1"))

    def run(command):
        return site.run(connection.request(tuple(command.split())))[0]

    for member in MEMBERS:
        run(f"ZADD scores {member} {member}")
        run(f"ZADD names 0 {member}")
        run(f"XADD stream {member}-1 f v")
    run("XGROUP CREATE stream group 0")
    run("XREADGROUP GROUP group consumer STREAMS stream >")
    return run


def test_redis_ranges(redis):
    bounds = product(combinations_with_replacement((2, 5, 8), 2), (False, True), (False, True))
    for ((low, high), open_low, open_high), (template, inclusive, part) in product(bounds, REDIS_RANGES):
        marks = {False: inclusive, True: "("}
        command = template.format(low=f"{marks[open_low]}{low}", high=f"{marks[open_high]}{high}")

        found = [int(each if isinstance(each, bytes) else each[0].removesuffix(b"-1")) for each in redis(command)]
        assert found == [each for each in MEMBERS if low + open_low <= each <= high - open_high][part], command


@pytest.mark.usefixtures("redis")
def test_events_between_two_ids(site, kv):
    for (after, before), reverse in product(combinations((1, 2, 4, 8, 9), 2), (False, True)):
        ids = sorted((f"{each}-1" for each in MEMBERS if after < each < before), reverse=reverse)
        events = site.run(kv.events("stream", after=f"{after}-1", before=f"{before}-1", limit=2, reverse=reverse))
        assert [event.id for event in events] == ids[:2], (after, before, reverse)

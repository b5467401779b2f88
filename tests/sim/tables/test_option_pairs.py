"""Two options together each keep the effect that they have alone, or the command refuses the pair."""

import json
from itertools import combinations, product

import pytest

from kvcli.exit_codes import Exit
from tests.support.table_store import KEYS, TableStore, names_in


@pytest.fixture
def store(monkeypatch):
    monkeypatch.setattr("kvstore.limits.RANGE_LIMIT_DEFAULT", 2)
    monkeypatch.setattr("kvstore.limits.DUMP_ELEMENTS_MAX", 3)
    with TableStore().with_samples() as store:
        yield store


def documents(finished):
    assert finished.exit_code == Exit.OK, finished.messages
    return [json.loads(line) for line in finished.output.splitlines()]


def test_export(store):
    for prefix, strip, strings_only in product(("", "k", "k/2", "s"), ("", "k/"), ("", "--strings-only")):
        row = f"kv export --prefix '{prefix}' --strip-prefix '{strip}' {strings_only}"
        keys = [
            key for key in (KEYS if strings_only else [*KEYS, "s"]) if key.startswith(prefix) and key.startswith(strip)
        ]
        assert {line["key"] for line in documents(store.run(row))} == {key.removeprefix(strip) for key in keys}, row


@pytest.mark.parametrize("form", ["ndjson", "json"])
def test_import_strips_one_prefix_before_it_adds_the_other(store, form):
    exported = store.run(f"kv export --format {form}").output
    for prefix, strip, added in [("k/k/", "k/", ["k/k/1", "k/k/2", "k/k/3"]), ("t", "s", ["t"]), ("x", "x", [])]:
        before = store.keys()
        store.run(f"kv import - --prefix {prefix} --strip-prefix {strip} <<< {exported}")
        assert store.keys() == sorted(before + added)


LISTING_OPTIONS = ["--revision 1", "--all-types", "--limit 3", "--keys-only", "--count-only", "--level one", "-o json"]
REFUSED_LISTINGS = [("--revision 1", "--all-types"), ("--limit 3", "--count-only"), ("--keys-only", "--count-only")]


def test_listing(store):
    store.run("kv delete k/1")
    store.run("kv delete k/2")
    store.run("kv put k/0 new-value")
    store.run("kv events publish k/00 data")

    for pair in combinations(LISTING_OPTIONS, 2):
        keys = KEYS if "--revision 1" in pair else ["a", "k/0", "k/3", "z"]
        if "--all-types" in pair:
            keys = sorted([*keys, "k/00", "s"])
        if "--limit 3" in pair:
            keys = keys[:3]

        finished = store.run(f"kv get '' --prefix {' '.join(pair)}")
        if pair in REFUSED_LISTINGS:
            assert (finished.exit_code, finished.output) == (Exit.USAGE, ""), pair
        elif "--count-only" in pair:
            (count,) = documents(finished)
            assert (count["count"] if "-o json" in pair else count) == len(keys), pair
        else:
            assert list(dict.fromkeys(name for name in names_in(finished) if "-" not in name)) == keys, pair
        if "--keys-only" in pair:
            assert "\t" not in finished.output, pair
            assert "value" not in finished.output, pair


def test_put_with_a_condition_and_a_lifetime(store):
    # For each condition, a key for which it fails, and one for which it holds.
    conditions = {"--if-absent": ("a", "new"), "--if-exists": ("absent", "z"), "--if-revision {}": ("a", "k/2")}
    for lifetime, repeatable in product(("--ttl 1", "--lease {}"), (False, True)):
        store.run("kv put z 1")
        (written,) = documents(store.run("kv put k/2 1 -o json"))
        lease = store.run_with_client(lambda kv: kv.grant(2))

        for condition, keys in conditions.items():
            options = f"{condition.format(written['revision'])} {lifetime.format(lease)}"
            for key, holds in zip(keys, (False, True), strict=True):
                row = f"kv put {key} changed {options}"
                if repeatable:
                    row += f" --idempotency-key '{row}'"
                    store.run(row)
                succeeded = store.run(row).exit_code == Exit.OK
                changed = store.values().get(key) == b"changed"
                assert (succeeded, changed) == (holds, holds), row

        store.cluster.run_for(3)
        assert store.keys() == ["a", "k/1", "k/3", "s"], lifetime


@pytest.mark.parametrize("types", ["--strings-only", "--all-types"])
@pytest.mark.parametrize(
    ("bounds", "strings"),
    [("--prefix s", []), ("--start k/2 --end z", ["k/2", "k/3"])],
    ids=["prefix", "start and end"],
)
def test_dry_run_counts_what_the_delete_removes(store, bounds, strings, types):
    before = store.keys()
    removed = [*strings, "s"] if types == "--all-types" else strings

    (counted,) = documents(store.run(f"kv delete {bounds} {types} --dry-run --yes -o json"))
    assert (counted["deleted"], store.keys()) == (len(removed), before)

    store.run(f"kv delete {bounds} {types} --yes")
    assert store.keys() == [key for key in before if key not in removed]


def test_delete_mentions_only_the_other_types_between_both_bounds(store):
    for bounds, has_stream in [("--start a --end s", False), ("--start s --end t", True), ("--start t --end z", False)]:
        assert ("holds 1 stream" in store.run(f"kv delete {bounds}").messages) == has_stream, bounds


def test_watch_of_the_past(store):
    for row in ("kv put k/10 3", "kv put k/2 4", "kv delete k/1", "kv put k/1 6"):
        store.run(row)
    changes = [(2, "k/1", "1"), (3, "k/10", None), (5, "k/1", "2"), (6, "k/1", None)]

    for prefix, start, previous in product(("", "--prefix"), (2, 3), ("", "--previous")):
        row = f"kv watch k/1 {prefix} --from {start} {previous} --limit 2 -o json"
        expected = [
            (revision, old if previous else None)
            for revision, key, old in changes
            if revision >= start and (prefix or key == "k/1")
        ]
        found = [(event["revision"], (event.get("previous") or {}).get("value")) for event in documents(store.run(row))]
        assert found == expected[:2], row

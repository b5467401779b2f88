"""`kv delete`, `du` and `snapshot` with keys of all types."""

import json
from pathlib import Path

import msgpack
import pytest

from kvcli.exit_codes import Exit
from kvstore import limits
from kvstore.client import KeyPart
from kvstore.model.features import FEATURE_LEVEL, LEVEL
from kvstore.model.membership import Configuration, Member
from kvstore.model.settings import CHANGES_MAX, default_settings
from kvstore.storage.disk import OsDisk
from kvstore.storage.snapshots import SnapshotStore
from tests.support.cli.keyspace import typed_values
from tests.support.servers.memory_store import MemoryStore
from tests.support.store.keyspace import contents, fill


def backup_of(frames, directory: Path) -> bytes:
    snapshots = SnapshotStore(OsDisk(), str(directory / "snapshots"))
    writer = snapshots.writer(9, 1, Configuration(1, (Member("n1", "127.0.0.1:1", "", True, "a1"),)))
    for frame in frames:
        writer.add(frame)
    writer.commit()
    return Path(snapshots.latest().path).read_bytes()


async def test_delete_reports_other_types_and_all_types_flag_deletes_them(
    kv, store: MemoryStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "DELETE_PART_KEYS_MAX", 2)
    assert "'queue' is a list; --all-types deletes it" in (await kv("delete queue", code=Exit.ABSENT)).err
    assert await kv("delete queue --all-types") == ("1 key removed\n", "")
    await kv("delete queue --all-types", code=Exit.ABSENT)

    assert "holds 2 collections" in (await kv("delete --start s", code=Exit.USAGE)).err
    assert (await kv("delete --start s --strings-only")).out.startswith("1 key removed")

    fill(store, KeyPart(b"second", "string", [b"2"]))
    store.machine.contents.settings[CHANGES_MAX] = 1
    assert "use --all-types" in (await kv("delete --prefix '' --strings-only --yes", code=Exit.INVALID)).err
    assert (await kv("delete --prefix '' --all-types --dry-run")).out == "6 keys would be removed\n"
    assert await kv("delete --prefix '' --all-types --yes") == ("6 keys removed\n", "")
    assert contents(store.machine) == {}


async def test_du_shows_databases_prefixes_and_the_largest_keys(kv, store: MemoryStore) -> None:
    fill(store, KeyPart(b"__db1__:celery:queue", "list", [bytes(1 << 20)]))
    rows = [line.split() for line in (await kv("du --limit 1")).out.splitlines()]
    assert rows[0] == ["8", "keys,", "1.0", "MiB"]
    assert ["1", "1", "1.0", "MiB", "99%"] in rows
    assert ["__db1__:celery:*", "1", "1.0", "MiB", "99%"] in rows
    assert rows[-1] == ["__db1__:celery:queue", "list", "1", "1.0", "MiB", "-"]

    usage = json.loads((await kv("du -o json")).out)
    assert usage["memory_bytes"] == store.machine.contents.data_bytes() + store.machine.contents.uncounted_bytes()

    await kv("settings set db1_bytes_max 8MiB")
    assert ["1", "1", "1.0", "MiB", "99%", "8.0", "MiB"] in [line.split() for line in (await kv("du")).out.splitlines()]


async def test_du_at_level_one_says_that_it_omits_pending_writes(kv) -> None:
    before = await kv("du")
    assert before.err == ""

    await kv("put pending v --level one --ttl 30")
    printed = await kv("du --level one")
    assert printed.out.splitlines()[0] == before.out.splitlines()[0]
    assert "pending writes at level one are not counted" in printed.err


async def test_backup_counts_keys_of_all_types_and_they_can_be_extracted(
    kv, store: MemoryStore, tmp_path: Path
) -> None:
    store.advance_log_time(4_000_000_000_000)  # the backup's deadlines lie in the future
    store.backup_bytes = backup_of(store.machine.snapshot(), tmp_path)
    expected = typed_values(store)

    for command in ("save", "verify"):
        assert "7 keys (2 strings, 4 collections and 1 stream)" in (await kv(f"snapshot {command} backup")).out
    assert (await kv("snapshot get backup ranking")).out == "ada\t1.5\nbob\t2\n"
    assert "4 collections and 1 stream" in (await kv("snapshot get backup '' --prefix")).err
    deadline = json.loads((await kv("snapshot get backup session --prefix --all-types -o json")).out)["expires_at_ms"]
    for read in ("session", "session --prefix"):
        assert f'"expires_at_ms": {deadline}' in (await kv(f"snapshot get backup {read} -o json")).out

    Path("file").write_text((await kv("snapshot get backup '' --prefix --all-types -o json")).out)
    await kv("import file --prefix copy/")
    assert {key: (value, bool(ttl)) for key, (value, ttl) in typed_values(store, b"copy/").items()} == {
        key: (value, bool(ttl)) for key, (value, ttl) in expected.items()
    }


@pytest.mark.parametrize(
    ("change", "newer"),
    [
        pytest.param({"format": 99}, True, id="newer format"),
        pytest.param({"vectors": 1, "settings": {FEATURE_LEVEL: LEVEL + 1}}, True, id="unknown field at a newer level"),
        pytest.param({"settings": default_settings() | {FEATURE_LEVEL: LEVEL + 1}}, True, id="newer level"),
        pytest.param({"vectors": 1}, False, id="unknown field"),
    ],
)
async def test_a_backup_of_a_newer_cluster_is_saved_without_verification(
    kv, store: MemoryStore, tmp_path: Path, change: dict, newer: bool
) -> None:
    first, *rest = store.machine.snapshot()
    kind, header = msgpack.unpackb(first)
    store.backup_bytes = backup_of([msgpack.packb((kind, header | change)), *rest], tmp_path)

    _, err = await kv("snapshot save backup", code=Exit.OK if newer else 7)
    assert Path("backup").exists() == newer
    if newer:
        assert "saved but not verified. The cluster is newer than this kv" in err
        assert Path("backup").read_bytes() == store.backup_bytes
        assert "A newer version of kvstore has written" in (await kv("snapshot verify backup", code=Exit.INVALID)).err
        store.backup_bytes = store.backup_bytes[:-9]
        assert "cannot be used" in (await kv("snapshot save backup", code=Exit.INVALID)).err

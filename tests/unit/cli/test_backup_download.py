"""`kv snapshot save` reports a long download, and syncs its file in steps."""

import asyncio
import os
from types import SimpleNamespace

import pytest

from kvcli.transfer.backup_download import BackupDownload
from kvcli.transfer.output_files import in_place
from tests.support.virtual_time import on_virtual_time


@pytest.mark.parametrize("is_terminal", [True, False])
@on_virtual_time
async def test_long_download_reports_its_progress_only_to_a_terminal(tmp_path, capsys, monkeypatch, is_terminal):
    monkeypatch.setattr("sys.stderr.isatty", lambda: is_terminal)

    async def backup(file, level):
        await asyncio.sleep(6)
        file.write(bytes(2_048))
        await asyncio.sleep(6)

    with in_place(str(tmp_path / "backup")) as target:
        await BackupDownload(target).run(SimpleNamespace(backup=backup), "quorum")

    reports = [
        "kv: waiting for a node's snapshot, 5 s",
        "kv: received 2.0 KiB, 10 s",
        "kv: verifying 2.0 KiB",
    ]
    assert capsys.readouterr().err.splitlines() == (reports if is_terminal else [])


@pytest.mark.parametrize(
    ("file_system", "steps"),
    [("ext4", [200, 400]), ("fuseblk", [200, 400]), ("fuse.s3fs", []), ("fuse", [])],
    ids=["ext4", "fuseblk", "s3fs", "fuse"],
)
def test_file_is_synced_in_steps_and_can_be_rewritten(tmp_path, monkeypatch, file_system, steps):
    device = tmp_path.stat().st_dev
    mounts = tmp_path / "mountinfo"
    mounts.write_text(
        "20 1 999:9 / /other rw - fuse.gcsfuse bucket rw\n"
        f"21 1 {os.major(device)}:{os.minor(device)} / /backups rw shared:1 - {file_system} source rw\n"
    )
    monkeypatch.setattr("kvstore.util.file_calls._MOUNTS_PATH", mounts)

    synced_at = []
    monkeypatch.setattr("kvstore.limits.SNAPSHOT_UNSYNCED_BYTES_MAX", 200)
    with in_place(str(tmp_path / "backup")) as target:
        monkeypatch.setattr("kvstore.util.file_calls.sync_data", lambda _: synced_at.append(target.file.tell()))
        download = BackupDownload(target)
        for _ in range(5):
            download.write(bytes(100))

        download.seek(0)
        download.truncate()
        download.write(b"short")
    assert synced_at == steps
    assert (tmp_path / "backup").read_bytes() == b"short"

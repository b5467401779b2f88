"""Creates the data set `refused-hint`: a directory and a backup that 0.14.0 wrote, but could not load.

    python -m tests.golden.releases.refused_hint KV tests/golden/releases/0.14.0

A put is refused, and repeated at level ONE with the same idempotency key. The files are those described in make.py.
"""

import json
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

from tests.golden.releases.clients import TIMEOUT_S, redis
from tests.golden.releases.make import DataSetWriter, Writer, free_ports

NAME = "refused-hint"


def write_data_set(data_sets: DataSetWriter, stack: ExitStack) -> None:
    port, _ = free_ports(["n1"])["n1"]
    (node,) = data_sets.nodes(stack, NAME, 1, [f"--listen-redis=127.0.0.1:{port}"])
    client, writer, named = node.client, Writer(node.client), {"Idempotency-Key": "refused"}
    writer.write("1")
    compacted = client("PUT", "/v1/kv/shared", b"last before")["revision"]
    client("POST", "/v1/compact", {"revision": compacted})
    redis(port, ["HSET name field 1"])
    assert client.request("PUT", "/v1/kv/name", b"text", named)[0] == 409
    redis(port, ["DEL name"])
    writer.write_at_level_one("PUT", "/v1/kv/name", b"text", **named)
    writer.wait_for_receipts()
    expected = writer.expectations(compacted)
    # The release reports "committed", although the key is absent.
    expected["contents"]["receipts"][-1] |= {"state": "superseded", "reason": "conflict"}

    backup = data_sets.folder / f"{NAME}.kvsnap"
    kv = [data_sets.kv, "--endpoints", client.url, "-o", "json", "snapshot"]
    summary = json.loads(subprocess.check_output([*kv, "save", backup]))
    del summary["file"]
    data_sets.write(f"{backup.name}.json", expected | {"verified": summary})
    assert subprocess.run([*kv, "verify", backup], check=False).returncode, "this release can load the backup"
    node.stop()
    node.start()
    assert node.process.wait(TIMEOUT_S)
    data_sets.archive(NAME, expected)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch, ExitStack() as running:
        write_data_set(DataSetWriter(sys.argv[1], Path(sys.argv[2]), Path(scratch)), running)

"""etcd's API messages: the generated code matches the proto files, and the wire format matches etcd's clients."""

import subprocess
from pathlib import Path

import pytest

from kvstore.etcd.methods import METHODS
from kvstore.etcd.proto import rpc_pb2 as rpc
from tests.support.commands import ROOT


def test_generated_code_matches_the_proto_files(tmp_path: Path) -> None:
    subprocess.run([ROOT / ".ci/proto", str(tmp_path)], check=True, capture_output=True)
    generated = sorted(tmp_path.rglob("*_pb2.py*"))
    assert len(generated) == 12

    outdated = [
        path.name for path in generated if path.read_bytes() != (ROOT / path.relative_to(tmp_path)).read_bytes()
    ]
    assert outdated == [], ".ci/proto"


# The bytes that an etcd 3.5 client sends.
@pytest.mark.parametrize(
    ("message", "encoded"),
    [
        (rpc.RangeRequest(key=b"a", limit=1, serializable=True), "0a016118013801"),
        (rpc.PutRequest(key=b"a", value=b"b", lease=7, ignore_lease=True), "0a016112016218073001"),
        (rpc.Compare(key=b"a", target="MOD", mod_revision=3, range_end=b"b"), "10021a0161300382040162"),
        (rpc.WatchResponse(watch_id=1, events=[{"type": "DELETE"}]), "10015a020801"),
    ],
    ids=["range", "put", "compare", "watch"],
)
def test_messages_use_etcds_field_numbers(message: object, encoded: str) -> None:
    assert message.SerializeToString().hex() == encoded


def test_methods_are_found_by_the_names_of_etcd() -> None:
    streams = {path for path, method in METHODS.items() if method.server_streams}
    assert streams == {
        "/etcdserverpb.Watch/Watch",
        "/etcdserverpb.Lease/LeaseKeepAlive",
        "/etcdserverpb.Maintenance/Snapshot",
        "/v3electionpb.Election/Observe",
    }
    assert METHODS["/etcdserverpb.KV/DeleteRange"].name == "delete_range"
    assert METHODS["/etcdserverpb.Maintenance/HashKV"].request is rpc.HashKVRequest

"""`kv chaos run --memory-mib`: a node above its limit is a finding, and a clear refusal is none."""

import io
from types import SimpleNamespace

import msgspec
import pytest

from kvjepsen.checking import stability
from kvjepsen.overload import Target, WrongReply
from kvjepsen.overload import __main__ as program
from kvjepsen.overload.operation import Job
from kvstore.errors import InternalError, StorageFull


def test_node_above_its_memory_limit_is_a_finding():
    observation = SimpleNamespace(node="n1", view={stability.EXCESS_MEMORY: 1_100}, i=1)
    assert [kind for kind, _ in stability._violations(observation, None, "redis-hash")] == ["memory"]


@pytest.mark.parametrize(
    ("error", "has_limit", "exit_code"), [(StorageFull, True, 0), (StorageFull, False, 1), (InternalError, True, 1)]
)
def test_refusal_is_no_failure_only_under_a_memory_limit(monkeypatch, error, has_limit, exit_code):
    async def fail(_job):
        raise WrongReply("HSET") from error("detail")

    job = msgspec.json.encode(Job("redis-hash", 1, Target(""), has_limit))
    monkeypatch.setattr("sys.stdin", SimpleNamespace(buffer=io.BytesIO(job)))
    monkeypatch.setattr("os.nice", lambda _: 0)
    monkeypatch.setattr(program, "raise_limit", lambda _: None)
    monkeypatch.setattr(program, "_run", fail)

    assert program.main() == exit_code

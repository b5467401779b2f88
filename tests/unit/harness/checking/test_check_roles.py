"""The checker of revoked roles."""

import io
from pathlib import Path

import pytest

from kvjepsen.checking import roles
from kvjepsen.formats import read_history
from kvjepsen.records import Recorder


@pytest.mark.parametrize(
    ("steps", "verdict"),
    [
        ("grant served revoke forbidden grant served", "valid"),
        ("grant forbidden served revoke forbidden", "valid"),  # a node may apply a grant late
        ("grant served revoke forbidden served", "invalid"),
        ("grant served revoke? served", "unknown"),
        ("grant forbidden revoke forbidden", "unknown"),
    ],
)
def test_only_a_request_served_after_revocation_is_a_violation(steps: str, verdict: str, tmp_path: Path) -> None:
    sink = io.BytesIO()
    recorder = Recorder(sink)
    for process, step in enumerate(steps.split()):
        if step in ("served", "forbidden"):
            recorder.ok(recorder.invoke(process, "use", key="roles/0", value="get"), value=step == "served")
        elif step.endswith("?"):
            recorder.info(recorder.invoke(process, step[:-1], key="roles/0"), "timeout")
        else:
            recorder.ok(recorder.invoke(process, step, key="roles/0"))

    (tmp_path / "history").write_bytes(sink.getvalue())
    assert roles.check(read_history(tmp_path / "history")).verdict == verdict

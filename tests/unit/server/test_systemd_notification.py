"""When a starting node lets `systemctl start` return."""

import pytest

from kvstore.runtime.systemd import START_CATCH_UP_S_MAX, START_LEADERLESS_S_MAX, report_start
from kvstore.testing.loop import SimLoop, VirtualTime


@pytest.mark.parametrize(
    ("leader_s", "ready_s", "election_s", "started_s"),
    [
        (1, 40, 0.5, 40),
        (100, 101, 0.5, START_LEADERLESS_S_MAX),
        (8, 9, 4, 9),
        (1, 400, 0.5, START_CATCH_UP_S_MAX),
    ],
    ids=["catches up", "first of its cluster", "slow elections", "cannot catch up"],
)
def test_a_start_waits_for_the_log_but_not_for_a_majority(leader_s, ready_s, election_s, started_s) -> None:
    loop = SimLoop(VirtualTime())
    sent = []
    loop.run_until_complete(
        report_start(
            send=lambda message: sent.append((loop.time(), message)),
            not_ready=lambda: None if loop.time() >= ready_s else "behind",
            has_leader=lambda: loop.time() >= leader_s,
            election_s=election_s,
        )
    )

    assert next(at for at, message in sent if "READY=1" in message) == pytest.approx(started_s, abs=0.3)
    assert (sent[0][1], sent[-1][1]) == ("STATUS=not ready: behind", "STATUS=\nREADY=1")

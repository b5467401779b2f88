"""The simulator excuses a key that expires early only after a downtime with wrong clocks on a majority."""

import pytest

from kvjepsen.simulator.running.run import run
from tests.support.harness.plans import THREE, fault, get, plan, put


def restart_with_wrong_clocks(*names):
    return plan(
        fault(1.3, 1.4, "blackout", *THREE),
        *(fault(1.35, 4.0, "clock-jump", name, amount=60_000) for name in names),
        [put(1.1, "n1", ttl_s=5.0), get(2.0, "n1")],
    )


@pytest.mark.parametrize(("wrong", "uses"), [(THREE[:1], 0), (THREE[:2], 1)], ids=["minority", "majority"])
def test_excuse_is_needed_only_for_a_majority(wrong, uses):
    result = run(restart_with_wrong_clocks(*wrong))
    assert (result.problem, result.excuses.get("early_expiry", 0)) == (None, uses)

"""Every alert fires on a real cluster when its fault is injected, and resolves when that is healed (`tests.alerts`)."""

from pathlib import Path

import pytest

from tests.alerts import prometheus
from tests.alerts.__main__ import SPEEDUP, run
from tests.alerts.rules import load_rules
from tests.alerts.scenarios import SCENARIOS


@pytest.mark.long
@pytest.mark.skipif(prometheus.BINARY is None, reason="prometheus is not here: cluster/install-extras.sh")
def test_every_alert_fires_on_its_fault_and_clears_afterwards(tmp_path: Path) -> None:
    outcomes = run(tmp_path / "alerts", SPEEDUP)
    assert [outcome for outcome in outcomes if outcome.fired_s is None or outcome.resolved_s is None] == []

    skipped = {
        alert: reason for scenario in SCENARIOS if (reason := scenario.why_unavailable()) for alert in scenario.alerts
    }
    tried = [outcome.alert for outcome in outcomes]
    assert sorted([*tried, *skipped]) == sorted(rule["alert"] for rule in load_rules())
    if skipped:
        pytest.skip(f"the other alerts work, but these were not tried: {skipped}")

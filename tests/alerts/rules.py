"""Loads the shipped alert rules, either unchanged or with shorter durations for tests."""

import re
from pathlib import Path
from typing import Any, Final

import yaml

ROOT: Final = Path(__file__).resolve().parents[2]
DEPLOY: Final = ROOT / "cluster" / "deploy"
RULES: Final = DEPLOY / "prometheus" / "alerts.yml"
# A range must cover two scrapes, even on a busy machine.
RANGE_S_MIN: Final = 10
_SECONDS_PER_UNIT: Final = {"s": 1, "m": 60, "h": 3_600, "d": 86_400}
_DURATION: Final = re.compile(r"(\d+)([smhd])")
_RANGE: Final = re.compile(r"\[(\d+[smhd])\]")


def load_rules() -> list[dict[str, Any]]:
    """All alert rules, as they are in the file."""
    document = yaml.safe_load(RULES.read_text(encoding="utf-8"))
    return [rule for group in document["groups"] for rule in group["rules"]]


def duration_s(duration: str) -> int:
    """The seconds in a Prometheus duration with a single unit, such as "5m". Raises ValueError."""
    match = _DURATION.fullmatch(duration)
    if match is None:
        raise ValueError(f"not a duration of one unit: {duration}")
    return int(match[1]) * _SECONDS_PER_UNIT[match[2]]


def accelerated_rules(factor: float) -> str:
    """The rule file with all durations divided by `factor`; a range keeps at least RANGE_S_MIN seconds."""

    def shorter(match: re.Match[str]) -> str:
        return f"[{max(RANGE_S_MIN, round(duration_s(match[1]) / factor))}s]"

    document = yaml.safe_load(RULES.read_text(encoding="utf-8"))
    for group in document["groups"]:
        group["interval"] = "1s"
        for rule in group["rules"]:
            rule["for"] = f"{round(duration_s(rule['for']) / factor)}s"
            rule["expr"] = _RANGE.sub(shorter, rule["expr"])
    return yaml.safe_dump(document, sort_keys=False, width=1_000)

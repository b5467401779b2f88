"""Adds up the summary lines of several pytest runs."""

import re

OUTCOME_ORDER = ("failed", "passed", "skipped", "deselected", "xfailed", "xpassed", "warning", "error")


def add(lines: list[str], seconds: float) -> str:
    """Combine lines such as `===== 3 passed, 1 skipped in 0.12s =====` into one, for a run of `seconds`."""
    counts = dict.fromkeys(OUTCOME_ORDER, 0)
    for line in lines:
        plain = re.sub(r"\x1b\[[0-9;]*m", "", line)
        if not re.search(r" in [\d.]+s", plain):  # pytest was aborted
            counts["error"] += 1
            continue

        for number, word in re.findall(r"(\d+) ([a-z]+)", plain):
            known = word if word in counts else word.removesuffix("s")
            if known in counts:
                counts[known] += int(number)
    parts = [f"{count} {_pluralize(word, count)}" for word, count in counts.items() if count] or ["no tests ran"]
    return f" {', '.join(parts)} in {seconds:.2f}s ".center(80, "=")


def _pluralize(word: str, count: int) -> str:
    return word + "s" if word in ("warning", "error") and count > 1 else word

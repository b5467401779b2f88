"""The words in which the terminal and the report show the counts of a check. results.json has their names."""

from typing import Final

# By the check and the name of its count. Any other count is shown by its name.
_LABELS: Final = {
    ("agreement", "compared"): "digests compared",
    ("append", "shown"): "elements read",
    ("deadline", "judged"): "checks before expiry",
    ("durability", "judged"): "final reads",
    ("durability", "unjudged"): "final reads not checked",
    ("events", "again"): "redelivered",
    ("events", "given"): "delivered",
    ("events", "sent"): "sent to webhooks",
    ("jobs", "again"): "taken again",
    ("lease", "judged"): "checks before expiry",
    ("levels", "all_after_one"): "reads at ALL of writes at ONE",
    ("levels", "one_after_all"): "reads at ONE of writes at ALL",
    ("linearizable", "ops"): "operations",
    ("order", "after_one"): "requests after a write at ONE",
    ("roles", "judged"): "requests after a revocation",
    ("set", "stable"): "kept",
    ("staleness", "bounded"): "with a bound on their age",
}


def count_label(check: str, name: str) -> str:
    """What the count `name` of `check` counts."""
    return _LABELS.get((check, name), name.replace("_", " "))

"""Prints the result of `kv import`."""

from typing import Final

from kvcli import output
from kvcli.display.progress import human_bytes
from kvcli.exit_codes import explain
from kvcli.options import settings
from kvcli.output import Mode, printable
from kvcli.transfer.data_files import Problem
from kvcli.transfer.importer import Comparison, Summary
from kvstore import limits
from kvstore.util.plurals import plural

_LISTED_MAX: Final = 20
_EXAMPLES_MAX: Final = 5


def print_summary(summary: Summary, total: int | None = None) -> int:
    """Print the result, and return the exit code. `total` is the number of keys in the source, if that is known."""
    _print_problems("skipped", [problem for problem in summary.problems if problem.by_rule])
    _print_problems("not imported", [problem for problem in summary.problems if not problem.by_rule])
    _print_problems("differs", summary.comparison.different if summary.comparison else [])
    if summary.interrupted:
        output.message("interrupted. The same command may be run again.")
    elif summary.fatal is not None:
        output.message(f"gave up: {explain(summary.fatal)} The same command may be run again.")
    elif not (summary.keys or summary.problems or summary.expired):
        output.warn("nothing was imported: the source is empty, or no key of it was selected")

    if settings().output is Mode.JSON:
        output.write_json(summary.to_json())
    elif summary.keys or not summary.problems:  # otherwise the errors are the summary
        ended_early = summary.interrupted or summary.fatal is not None
        keys = plural(summary.keys, "key")
        if ended_early and total is not None:
            keys = f"{summary.keys:,} of {plural(total, 'key')}"
        unknown = f"; {summary.unknown:,} more may have been written" if summary.unknown else ""
        output.message(
            f"imported {keys}, {human_bytes(summary.bytes)} in {summary.seconds:.1f} s, "
            f"{plural(summary.retries, 'retry', 'retries')}{unknown}"
        )
        if summary.leased:
            output.message(
                f"{summary.leased:,} of them had a lease or a time to live, and will not expire here. "
                "Use --skip-leased to skip such keys."
            )
        if summary.expired:
            output.message(f"skipped {plural(summary.expired, 'key')} whose deadline has passed")

    _print_losses(summary)
    if summary.comparison:
        _print_comparison(summary.comparison, len(summary.problems))
    return summary.exit_code


def _print_losses(summary: Summary) -> None:
    if summary.shortened:
        days = limits.KEY_TTL_MS_MAX // 86_400_000
        output.message(f"the time to live of {plural(summary.shortened, 'key')} was cut to the limit of {days:,} days")
    for name, count in summary.ignored.most_common(_LISTED_MAX):
        output.warn(f"ignored the member {name[:64]!r} of {plural(count, 'key')}: the store has no place for it")
    if len(summary.ignored) > _LISTED_MAX:
        output.warn(f"ignored {plural(len(summary.ignored) - _LISTED_MAX, 'more member')}; -o json lists all")


def _print_comparison(comparison: Comparison, left_out: int) -> None:
    """Says "verified" only if both sides are equal and everything was checked."""
    if comparison.deleted:
        output.message(f"deleted {plural(comparison.deleted, 'key')} that only the copy had")

    findings = list(comparison.unchecked)
    if left_out:
        findings.append("the copy lacks the keys that were skipped or not imported")
    if extra := comparison.extra:
        names = ", ".join(f"'{printable(info.key, 64)}'" for info in extra[:_EXAMPLES_MAX])
        more = ", ... (-o json lists all)" if len(extra) > _EXAMPLES_MAX else ""
        findings.append(f"only the copy has {plural(len(extra), 'key')}, which --delete-extra deletes: {names}{more}")
    if comparison.different:
        differ = plural(len(comparison.different), "key differs", "keys differ")
        findings.append(" ".join([f"{differ}.", *comparison.causes]))

    equal = plural(comparison.equal, "key is equal to the original", "keys are equal to the originals")
    if findings:
        output.message(f"{equal}, but:")
        for finding in findings:
            output.continued(finding)
    elif settings().output is not Mode.JSON:
        output.message(f"verified: {equal}")


def _print_problems(label: str, problems: list[Problem]) -> None:
    """Print each reason once: a file in the wrong format has the same error in every line."""
    reasons: dict[str, list[str]] = {}
    for problem in problems:
        place = problem.where
        if problem.source_key:
            place += f": key '{printable(problem.source_key, width=limits.KEY_BYTES_MAX)}'"
        reasons.setdefault(problem.reason, []).append(place)

    for reason, places in list(reasons.items())[:_LISTED_MAX]:
        more = f" (and {len(places) - 1:,} more, which -o json lists)" if len(places) > 1 else ""
        output.message(f"{label}: {places[0]}{more}: {reason}")
    if len(reasons) > _LISTED_MAX:
        unlisted = sum(len(places) for places in list(reasons.values())[_LISTED_MAX:])
        output.message(f"{label}: {unlisted:,} more")

"""The evidence, the outcome of each check, and the report of all checks."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, NamedTuple

from kvcli.exit_codes import Exit
from kvcli.metrics.metrics_text import Samples
from kvcli.metrics.scraping import Scrape
from kvstore.model.results import ClusterView
from kvstore.model.settings import default_settings, with_defaults

# The first of these that any finding has is the command's exit code.
_WORST_FIRST: Final = (Exit.CANNOT_CONNECT, Exit.INTERNAL, Exit.REFUSED, Exit.ABSENT)


class Finding(NamedTuple):
    """A problem, or with `exit_code` 0 advice. `todo` is the remedy."""

    code: str
    detail: str
    todo: str = ""
    exit_code: Exit = Exit.ABSENT


class Outcome(NamedTuple):
    """The outcome of one check. `seen` summarizes it; it is None if the check was skipped for the reason `skipped`."""

    seen: str | None
    findings: Sequence[Finding] = ()
    skipped: str = ""


class Result(NamedTuple):
    """A check with its verdict: ok, warn (advice), fail (a problem), skipped."""

    name: str
    verdict: str
    seen: str
    findings: Sequence[Finding]


@dataclass(frozen=True, slots=True)
class Evidence:
    """The responses of each endpoint; the replicated settings and the feature level, if known; the local time; and the
    remedy for each endpoint that did not respond. `production`: hold the cluster to the needs of real data.
    """

    scrapes: Sequence[Scrape]
    settings: dict[str, int] = field(default_factory=dict)
    feature_level: int | None = None
    now_s: float = 0.0
    todos: Mapping[str, str] = field(default_factory=dict)
    services: Outcome | None = None
    production: bool = False
    directory: Path | None = None
    """The directory of `kv cluster init` to compare the nodes with."""
    local_directory: Path | None = None
    """The directory of the local cluster (`kv cluster up`) that the endpoints belong to."""
    local_repair: str = ""
    """What brings back all members of that cluster. It replaces the remedies that guess why a member is missing."""

    @property
    def views(self) -> dict[str, ClusterView]:
        """The views, by endpoint."""
        return {scrape.endpoint: scrape.view for scrape in self.scrapes if isinstance(scrape.view, ClusterView)}

    def setting(self, name: str) -> int:
        """A replicated setting as the cluster reported it, or its default."""
        return self.settings[name] if name in self.settings else with_defaults(default_settings())[name]

    def nodes(self, *metrics: str) -> dict[str, Samples]:
        """The samples of the nodes that export all of these metrics, by node."""
        return {
            scrape.name: scrape.metrics
            for scrape in self.scrapes
            if scrape.name is not None
            and not isinstance(scrape.metrics, Exception)
            and all(name in scrape.metrics for name in metrics)
        }

    def values(self, metric: str) -> dict[str, float]:
        """The value of a metric without labels, by node."""
        values = {name: samples.get(metric) for name, samples in self.nodes(metric).items()}
        return {name: value for name, value in values.items() if value is not None}


Check = Callable[[Evidence], Outcome]


@dataclass
class Report:
    """The results, and a one-line summary of the cluster."""

    results: list[Result] = field(default_factory=list)
    summary: str = ""

    @property
    def findings(self) -> list[Finding]:
        """The findings of all checks."""
        return [finding for result in self.results for finding in result.findings]

    @property
    def exit_code(self) -> Exit:
        """0 healthy, 3 nothing reachable, 8 divergence, 4 no quorum, 1 any other problem."""
        codes = {finding.exit_code for finding in self.findings}
        return next((code for code in _WORST_FIRST if code in codes), Exit.OK)

    def to_json(self) -> dict[str, Any]:
        """The document of `-o json`."""
        return {
            "fine": self.exit_code == Exit.OK,
            "exit_code": int(self.exit_code),
            "summary": self.summary,
            "checks": [
                {"name": result.name, "verdict": result.verdict, "seen": result.seen} for result in self.results
            ],
            "findings": [
                {
                    "check": result.name,
                    "severity": "problem" if finding.exit_code else "advice",
                    "code": finding.code,
                    "detail": finding.detail,
                    "todo": finding.todo or None,
                }
                for result in self.results
                for finding in result.findings
            ],
        }


def verdict_of(name: str, outcome: Outcome) -> Result:
    """The verdict on the outcome of a check."""
    if outcome.seen is None:
        return Result(name, "skipped", outcome.skipped, ())
    if any(finding.exit_code for finding in outcome.findings):
        verdict = "fail"
    else:
        verdict = "warn" if outcome.findings else "ok"
    return Result(name, verdict, outcome.seen, outcome.findings)

"""`kv doctor`: collects the state of every node, checks it, and suggests remedies."""

import asyncio
import itertools
import time
from dataclasses import replace
from typing import TYPE_CHECKING, Final

import click

from kvcli import output
from kvcli.connection.profile import cluster_directory
from kvcli.connection.settings import Settings
from kvcli.help.pages import command
from kvcli.options import global_options, settings
from kvcli.output import Mode

if TYPE_CHECKING:
    from kvcli.doctor.report import Evidence, Report
    from kvcli.metrics.scraping import Scrape

_SCRAPE_ROUNDS_MAX: Final = 3


@command(short_help="Diagnose problems and suggest remedies.")
@click.option("--all", "everything", is_flag=True, help="Show the checks that found nothing, too.")
@click.option("--production", is_flag=True, help="Fail without auth, TLS, backups, or a member to spare.")
@global_options
def doctor(everything: bool, production: bool) -> int:
    """Check every node, and suggest a remedy for each problem: endpoints, leader, quorum and its margin, even sizes,
    equal contents, alarms, lag, disk, memory, clocks, versions, certificates, auth, backups, open files, and
    growing tables. One endpoint is enough: the others are discovered. Remedies cite pages in the repository.

    With --production and the profile of 'kv cluster init', it also compares the nodes with that directory.

    Exit code 0: fine, perhaps with advice. 1: something is wrong, the cluster works. 3: no endpoint answers.
    4: no quorum or no leader. 8: contents differ, or two leaders in one term. Checks without data are skipped.
    With auth enabled any user may run it.
    """
    from kvcli.doctor.table import examine

    options = settings()
    directory = cluster_directory() if production else None
    report = examine(replace(asyncio.run(gather(options)), production=production, directory=directory))

    if options.output in (Mode.JSON, Mode.RAW):
        output.write_json(report.to_json())
    elif options.output is Mode.TABLE:
        rows = [[result.name, result.verdict, result.seen] for result in report.results]
        rows += [
            ["", "", f"{finding.detail}; {finding.todo}" if finding.todo else finding.detail]
            for finding in report.findings
        ]
        output.write_rows(["check", "verdict", "seen"], rows, options.output)
    else:
        _print_report(report, everything)
    return report.exit_code


def _print_report(report: Report, everything: bool) -> None:
    output.write_line(report.summary)
    if everything:
        for result in report.results:
            output.write_line(f"{result.verdict:7}  {result.name:12}  {result.seen}")
    for todo, findings in itertools.groupby(report.findings, key=lambda finding: finding.todo):
        for finding in findings:
            output.write_line(f"{'PROBLEM' if finding.exit_code else 'advice'}: {finding.detail}")
        if todo:
            output.write_line(f"    {todo}")

    verdicts = [result.verdict for result in report.results]
    skipped = f", {verdicts.count('skipped')} skipped" if "skipped" in verdicts else ""
    tally = f"{verdicts.count('ok')} of {len(verdicts)} checks found nothing{skipped}"
    tip = "" if everything else " (kv doctor --all shows them)"
    output.write_line(f"{'something is wrong' if report.exit_code else 'fine'}: {tally}{tip}")


def _contradictory(scrapes: list[Scrape]) -> bool:
    """Whether a node is reported as unreachable, although it responds to this command or to its peers' polls.

    It may have stalled for a moment, or a packet was lost.
    """
    views = [scrape.view for scrape in scrapes if not isinstance(scrape.view, Exception)]
    responding = {view.node for view in views}
    for scrape in scrapes:
        if not isinstance(scrape.metrics, Exception):
            responding.update(
                labels.get("member", "") for labels, _ in scrape.metrics.rows("kv_peer_round_trip_seconds")
            )
    return any(member.name in responding and not member.reachable for view in views for member in view.members)


async def gather(options: Settings) -> Evidence:
    """Collect the evidence from every node."""
    from kvcli.doctor.report import Evidence
    from kvcli.doctor.service_checks import services
    from kvcli.help.connection_help import cluster_at, local_remedies, remedy_for
    from kvcli.metrics.scraping import Scraper
    from kvstore.errors import KvError, LocalError

    credentials = options.credentials  # prompts only once
    scraper = Scraper(options, credentials)
    try:
        for _ in range(_SCRAPE_ROUNDS_MAX):
            scrapes = await scraper.round()
            if not _contradictory(scrapes):
                break
    finally:
        await scraper.close()

    bounds: dict[str, int] = {}
    level: int | None = None
    deployed = None
    answering = tuple(scrape.endpoint for scrape in scrapes if not isinstance(scrape.view, Exception))
    if answering:
        try:
            async with options.client(
                answering, timeout_s=scraper.timeout_s, credentials=credentials, sessions=False
            ) as client:
                cluster_settings = await client.settings()
                deployed = await services(client)
            level = int(cluster_settings["feature_level"])
            bounds = {name: int(row["value"]) for name, row in cluster_settings["settings"].items()}
        except KvError, LocalError, KeyError, TypeError, ValueError:
            bounds = {}  # no quorum: use the defaults

    remedies = {
        scrape.endpoint: remedy_for(scrape.view, scrape.endpoint)
        for scrape in scrapes
        if isinstance(scrape.view, Exception)
    }
    evidence = Evidence(scrapes, bounds, level, time.time(), remedies, services=deployed)

    local = cluster_at(options.endpoints)
    if local is None:
        return evidence
    repair = await asyncio.to_thread(local_remedies, options.endpoints, has_responded=bool(answering))
    return replace(evidence, local_directory=local.topology.directory, local_repair="; ".join(map(str, repair)))

"""`kv doctor`: collects the state of every node, checks it, and suggests remedies."""

import asyncio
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
    growing tables. One endpoint is enough: the others are discovered.

    With --production and the profile of 'kv cluster init', it also compares the nodes with that directory.

    Exit code 0: fine, perhaps with advice. 1: something is wrong, the cluster works. 3: no endpoint answers.
    4: no quorum or no leader. 8: contents differ, or two leaders in one term. Checks without data are skipped.
    With auth enabled any user may run it.
    """
    from kvcli.doctor.table import examine

    chosen = settings()
    directory = cluster_directory() if production else None
    report = examine(replace(asyncio.run(gather(chosen)), production=production, directory=directory))
    if chosen.output in (Mode.JSON, Mode.RAW):
        output.write_json(report.to_json())
    elif chosen.output is Mode.TABLE:
        rows = [[each.name, each.verdict, each.seen] for each in report.results]
        rows += [["", "", f"{f.detail}; {f.todo}" if f.todo else f.detail] for f in report.findings]
        output.write_rows(["check", "verdict", "seen"], rows, chosen.output)
    else:
        _print_report(report, everything)
    return report.exit_code


def _print_report(report: "Report", everything: bool) -> None:
    output.write_line(report.summary)
    if everything:
        for result in report.results:
            output.write_line(f"{result.verdict:7}  {result.name:12}  {result.seen}")
    for finding in report.findings:
        output.write_line(f"{'PROBLEM' if finding.exit_code else 'advice'}: {finding.detail}")
        if finding.todo:
            output.write_line(f"    {finding.todo}")
    verdicts = [result.verdict for result in report.results]
    skipped = f", {verdicts.count('skipped')} skipped" if "skipped" in verdicts else ""
    counted = f"{verdicts.count('ok')} of {len(verdicts)} checks found nothing{skipped}"
    more = "" if everything else " (kv doctor --all shows them)"
    output.write_line(f"{'something is wrong' if report.exit_code else 'fine'}: {counted}{more}")


def _contradictory(scrapes: "list[Scrape]") -> bool:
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


async def gather(chosen: Settings) -> "Evidence":
    """Collect the evidence from every node."""
    from kvcli.doctor.report import Evidence
    from kvcli.doctor.service_checks import services
    from kvcli.help.connection_help import remedy_for
    from kvcli.metrics.scraping import Scraper
    from kvstore.errors import KvError, LocalError

    credentials = chosen.credentials  # prompts only once
    scraper = Scraper(chosen, credentials)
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
    answering = tuple(each.endpoint for each in scrapes if not isinstance(each.view, Exception))
    if answering:
        try:
            async with chosen.client(
                answering, timeout_s=scraper.timeout_s, credentials=credentials, sessions=False
            ) as client:
                answer = await client.settings()
                deployed = await services(client)
            level = int(answer["feature_level"])
            bounds = {name: int(row["value"]) for name, row in answer["settings"].items()}
        except (KvError, LocalError, KeyError, TypeError, ValueError):
            bounds = {}  # an older node, or no quorum: use the defaults
    todos = {
        each.endpoint: remedy_for(each.view, each.endpoint) for each in scrapes if isinstance(each.view, Exception)
    }
    return Evidence(scrapes, bounds, level, time.time(), todos, services=deployed)

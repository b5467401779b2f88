"""`kv top`: live statistics of a cluster."""

import asyncio
import shutil
import sys
from typing import TYPE_CHECKING

import click

from kvcli import output
from kvcli.connection.settings import Settings
from kvcli.display.live import interval_option
from kvcli.exit_codes import Exit
from kvcli.help.pages import command
from kvcli.options import global_options, settings
from kvcli.output import Mode

if TYPE_CHECKING:
    from rich.console import RenderableType

    from kvcli.metrics.scraping import Scrape, Scraper
    from kvcli.top.frame import Frame

_ONCE_S = 1.0
_WIDTH_OF_FILES = 200


@command(short_help="Watch members, load and latency live.")
@interval_option(2.0, "Refresh interval; rates are averaged over it.")
@click.option("--once", is_flag=True, help="Measure for one second, print one frame and exit.")
@click.option("--count", type=click.IntRange(min=1), metavar="N", help="Exit after N frames.")
@global_options
def top(interval_s: float, once: bool, count: int | None) -> int:
    """Show members, request rates and latencies of all protocols, memory and alarms, until q or Ctrl-C. A narrow
    terminal gets fewer columns.

    LAG: log entries not yet applied. PENDING: writes at level one not yet replicated. 5XX: failed requests of any
    protocol. FSYNC: 99th percentile of sync time. DISK: free space. Latencies are estimated from histogram buckets and
    measured inside the node. Monitoring requests are not counted.

    If the output is not a terminal, prints one frame; with -o json, one line per frame until interrupted or --count.
    Reads /v1/cluster and each node's /metrics, which any user may do.
    """
    options = settings()
    as_json = options.output in (Mode.JSON, Mode.RAW)
    if not as_json and not sys.stdout.isatty():
        once = once or count is None

    try:
        return asyncio.run(_top(options, interval_s, 1 if once else count, as_json, min(interval_s, _ONCE_S)))
    except KeyboardInterrupt:
        return Exit.INTERRUPTED if as_json else Exit.OK


async def _top(
    options: Settings, interval_s: float, frames_max: int | None, as_json: bool, first_interval_s: float
) -> int:
    from kvcli.display.live import redraw
    from kvcli.metrics.scraping import Scraper
    from kvcli.top.picture import picture

    scraper = Scraper(options, options.credentials)
    frames = _Frames(scraper)
    try:
        await frames.start()
        await asyncio.sleep(first_interval_s)
        if not as_json and sys.stdout.isatty() and frames_max != 1:

            async def next_picture() -> RenderableType:
                return picture(await frames.next(), _width())

            await redraw(next_picture, interval_s, frames_max)
            return Exit.OK

        printed = 0
        while True:
            current = await frames.next()
            if as_json:
                output.write_json(current.to_json())
                output.flush()
            else:
                output.write_drawn(picture(current, _width()), _width())
            printed += 1
            if printed == frames_max:
                return Exit.OK
            await asyncio.sleep(interval_s)
    finally:
        await scraper.close()


def _width() -> int:
    return shutil.get_terminal_size().columns if sys.stdout.isatty() else _WIDTH_OF_FILES


class _Frames:
    """Computes each frame from a round of scrapes, and the previous scrape of each node.

    That may be several rounds old: a load balancer leads to only one node in each round.
    """

    def __init__(self, scraper: Scraper) -> None:
        self._scraper = scraper
        self._previous: dict[str | None, Scrape] = {}  # by node

    async def start(self) -> None:
        """Scrape the first round. Raises an error if no node responds."""
        await self._scrape()

    async def next(self) -> Frame:
        """The next frame. Raises an error if no node responds."""
        from kvcli.top.frame import frame

        before = list(self._previous.values())
        return frame(await self._scrape(), before)

    async def _scrape(self) -> list[Scrape]:
        scrapes = await self._scraper.round()
        failures = [scrape.view for scrape in scrapes if isinstance(scrape.view, Exception)]
        if len(failures) == len(scrapes):
            raise failures[0]

        self._previous |= {scrape.name: scrape for scrape in scrapes}
        return scrapes

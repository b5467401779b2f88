"""Copies the README's figures for speed from docs/reference/benchmarks.md. It measures nothing.

python -m tests.bench.readme
"""

from typing import Final, NamedTuple

from tests.bench.support import markdown
from tests.support.commands import ROOT
from tests.support.pages import read

BENCHMARKS: Final = "docs/reference/benchmarks.md"


class Excerpt(NamedTuple):
    """Some rows of the table in a section of the benchmarks. `titles` has a title for the first cells of each."""

    section: str
    heading: str
    titles: dict[tuple[str, ...], str]

    def table(self) -> str:
        """These rows, with the first figure of each system and the ratio of the two."""
        [(header, rows)] = markdown.tables(markdown.section(read(BENCHMARKS), self.section))
        columns = [
            next(column for column, title in enumerate(header) if title.startswith(start))
            for start in ("kvstore", "etcd", "ratio")
        ]

        excerpt = []
        for first_cells, title in self.titles.items():
            [row] = (row for row in rows if tuple(row[: len(first_cells)]) == first_cells)
            excerpt.append([title, *(row[column] for column in columns)])
        return markdown.table([self.heading, "kvstore", "etcd", "ratio"], excerpt)


EXCERPTS: Final = (
    Excerpt(
        "production",
        "requests per second (more is better)",
        {
            ("put", "1 Python"): "Python: put, one client",
            ("get", "1 Python"): "Python: get, one client",
            ("put at QUORUM", "64 HTTP"): "HTTP: put, 64 clients",
            ("get at QUORUM", "64 HTTP"): "HTTP: get, 64 clients",
            ("put", "64 gRPC"): "gRPC: put, 64 clients",
            ("put at a follower", "1 gRPC"): "gRPC: put at a follower, one client",
            ("list of 1,111 keys", "1 gRPC"): "gRPC: list of 1,111 keys, one client",
        },
    ),
)


def main() -> None:
    for excerpt in EXCERPTS:
        markdown.publish(excerpt.table(), ROOT / "README.md", excerpt.section)


if __name__ == "__main__":
    main()

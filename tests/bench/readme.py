"""Copies the README's figures for speed from docs/reference/benchmarks.md. It measures nothing.

python -m tests.bench.readme
"""

from typing import Final, NamedTuple

from tests.bench.support import markdown
from tests.support.commands import ROOT
from tests.support.pages import read

BENCHMARKS: Final = "docs/reference/benchmarks.md"
_MANY_KEYS: Final = "50,000 x 100 B"


class Excerpt(NamedTuple):
    """Some rows of the table in a section of the benchmarks. `titles` has a title for the first cells of each."""

    section: str
    heading: str
    titles: dict[tuple[str, ...], str]

    def text(self) -> str:
        """These rows, with the first figure of each system and the ratio of the two. The table's caption follows."""
        measured = markdown.section(read(BENCHMARKS), self.section)
        caption = measured.partition("\n")[0]
        header, rows = next(markdown.tables(measured))  # a second table would compare with another release
        columns = [
            next(column for column, title in enumerate(header) if title.startswith(start))
            for start in ("kvstore", "etcd", "ratio")
        ]

        excerpt = []
        for first_cells, title in self.titles.items():
            [row] = (row for row in rows if tuple(row[: len(first_cells)]) == first_cells)
            excerpt.append([title, *(row[column] for column in columns)])
        table = markdown.table([self.heading, "kvstore", "etcd", "ratio"], excerpt)
        return f"{table}\n\n{caption}"


EXCERPTS: Final = (
    Excerpt(
        "everyday",
        "milliseconds (less is better)",
        {
            (_MANY_KEYS, "command", "get"): "`kv get` of one key",
            (_MANY_KEYS, "command", "list"): "`kv get --prefix` of 50,000 keys",
            (_MANY_KEYS, "command", "import"): "`kv import` of 50,000 keys",
            (_MANY_KEYS, "Python", "put"): "Python: put",
            (_MANY_KEYS, "Python", "get"): "Python: get",
            (_MANY_KEYS, "Python", "list"): "Python: list 50,000 keys",
            (_MANY_KEYS, "Python", "import"): "Python: write 50,000 keys in batches",
            (_MANY_KEYS, "HTTP", "put"): "HTTP: put",
            (_MANY_KEYS, "HTTP", "get"): "HTTP: get",
        },
    ),
    Excerpt(
        "production",
        "requests per second (more is better)",
        {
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
        markdown.publish(excerpt.text(), ROOT / "README.md", excerpt.section)


if __name__ == "__main__":
    main()

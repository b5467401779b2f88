"""Writes the table of all calls into a page: `python -m kvstore.http docs/reference/http-api.md`."""

import sys
from pathlib import Path

from kvstore.http.openapi import with_current_table

if __name__ == "__main__":
    page = Path(sys.argv[1])
    page.write_text(with_current_table(page.read_text(encoding="utf-8")), encoding="utf-8")

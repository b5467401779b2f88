"""Prints docs/reference/metrics.md, for `make generate`."""

from kvstore.telemetry.page import page

if __name__ == "__main__":
    print(page(), end="")

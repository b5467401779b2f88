"""`python -m kvstore.telemetry > docs/reference/metrics.md`."""

from kvstore.telemetry.page import page

if __name__ == "__main__":
    print(page(), end="")

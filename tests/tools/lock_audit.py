"""Checks every locked version for known vulnerabilities: python -m tests.tools.lock_audit

It queries the JSON API (`/pypi/NAME/VERSION/json`) of the index that pip is configured for, which lists a release's
vulnerabilities and whether it was yanked. A version that cannot be queried counts as skipped, never as passed.

Exit codes: 0 all versions are clean; 1 at least one has an advisory; 3 none has one, but some were skipped.
"""

import argparse
import json
import os
import re
import ssl
import subprocess
import sys
import urllib.error
import urllib.request
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

ROOT = Path(__file__).resolve().parents[2]
LOCKS = ("requirements.lock", "requirements-image.lock", "requirements-dev.lock")
OK = 0
FOUND = 1
INCOMPLETE = 3
RESPONSE_S_MAX = 20.0
RESPONSE_BYTES_MAX = 64 << 20
# After this many consecutive failures, the remaining versions are skipped.
FAILURES_MAX = 3

_PIN = re.compile(r"^([A-Za-z0-9][A-Za-z0-9._-]*)(?:\[[^\]]*\])?==([^\s;\\]+)")


class Pin(NamedTuple):
    """One locked version."""

    name: str
    version: str


class NotAudited(Exception):
    """A version could not be queried; the message is the reason."""


@dataclass
class Audit:
    """The result of an audit. `skipped` maps versions to reasons, and `advisories` to descriptions."""

    audited: list[Pin] = field(default_factory=list)
    skipped: dict[Pin, str] = field(default_factory=dict)
    advisories: dict[Pin, list[str]] = field(default_factory=dict)

    @property
    def exit_code(self) -> int:
        """FOUND, INCOMPLETE or OK."""
        if self.advisories:
            return FOUND
        return INCOMPLETE if self.skipped or not self.audited else OK

    def lines(self) -> list[str]:
        """The report: the advisories, and how many versions were audited or skipped."""
        lines = [
            f"{pin.name} {pin.version}: {each}" for pin, found in sorted(self.advisories.items()) for each in found
        ]
        count = len(self.audited) + len(self.skipped)
        lines.append(
            f"audited {len(self.audited)} of {count} locked versions, {len(self.advisories)} with something known"
        )
        for reason, number in Counter(self.skipped.values()).most_common():
            lines.append(f"skipped {number}: {reason}")
        return lines


def pins(texts: Iterable[str]) -> list[Pin]:
    """The distinct versions in these lock files."""
    found = {
        Pin(match[1].lower(), match[2]) for text in texts for line in text.splitlines() if (match := _PIN.match(line))
    }
    return sorted(found)


def advisories(document: Any) -> list[str]:
    """The advisories in a release's JSON document. Raises NotAudited if the document is malformed."""
    if not isinstance(document, dict) or not isinstance(document.get("vulnerabilities"), list):
        raise NotAudited("the index tells no vulnerabilities")

    found = []
    for advisory in document["vulnerabilities"]:
        if advisory.get("withdrawn"):
            continue
        names = " ".join([str(advisory.get("id")), *map(str, advisory.get("aliases") or [])])
        fixed = ", ".join(map(str, advisory.get("fixed_in") or [])) or "no version"
        summary = " ".join(str(advisory.get("summary") or advisory.get("details")).split())
        found.append(f"{names}: {summary[:200]} (fixed: {fixed})")

    info = document.get("info") or {}
    if info.get("yanked"):
        found.append(f"withdrawn from the index: {info.get('yanked_reason') or 'no reason is given'}")
    return found


def audit(locked: list[Pin], fetch: Callable[[Pin], Any]) -> Audit:
    """Audit the locked versions. `fetch` returns a release's JSON document, or raises NotAudited."""
    result = Audit()
    failures: list[str] = []
    for pin in locked:
        if len(failures) >= FAILURES_MAX:
            result.skipped[pin] = f"the index does not answer such questions ({failures[-1]})"
            continue

        try:
            found = advisories(fetch(pin))
        except NotAudited as error:
            result.skipped[pin] = str(error)
            failures.append(str(error))
            continue

        failures.clear()
        result.audited.append(pin)
        if found:
            result.advisories[pin] = found
    return result


def index_client(base: str) -> Callable[[Pin], Any]:
    """Return a function that fetches a release from the JSON API at `base`."""
    context = ssl.create_default_context(cafile=os.environ.get("PIP_CERT") or None)

    def fetch(pin: Pin) -> Any:
        try:
            with urllib.request.urlopen(
                f"{base}/{pin.name}/{pin.version}/json", timeout=RESPONSE_S_MAX, context=context
            ) as response:
                return json.loads(response.read(RESPONSE_BYTES_MAX))
        except urllib.error.HTTPError as error:
            raise NotAudited(f"HTTP status {error.code}") from error
        except (OSError, ValueError) as error:
            raise NotAudited(type(getattr(error, "reason", error)).__name__) from error

    return fetch


def api_base() -> str:
    """The URL of the JSON API of pip's configured or default index."""
    configured = subprocess.run(
        [sys.executable, "-m", "pip", "config", "get", "global.index-url"], capture_output=True, text=True, check=False
    )
    index = os.environ.get("PIP_INDEX_URL") or configured.stdout.strip()
    if not index:
        from pip._internal.models.index import PyPI

        return str(PyPI.pypi_url)
    return index.rstrip("/").removesuffix("/simple") + "/pypi"


def main() -> int:
    """Run the audit and print its report."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.parse_args()
    result = audit(pins((ROOT / name).read_text() for name in LOCKS), index_client(api_base()))
    print("\n".join(result.lines()))
    return result.exit_code


if __name__ == "__main__":
    sys.exit(main())

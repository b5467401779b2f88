"""The audit of locked versions reports advisories, and never counts a skipped package as passed."""

from typing import Any

import pytest

from tests.tools.lock_audit import (
    FAILURES_MAX,
    FOUND,
    INCOMPLETE,
    LOCKS,
    OK,
    ROOT,
    NotAudited,
    Pin,
    advisories,
    audit,
    pins,
)

CLEAN_PACKAGE: dict[str, Any] = {"info": {"name": "a", "yanked": False}, "vulnerabilities": [], "urls": []}
# A shortened response of the index.
VULNERABLE_PACKAGE = {
    "info": {"name": "requests", "version": "2.19.0", "yanked": False, "yanked_reason": None},
    "vulnerabilities": [
        {
            "aliases": ["CVE-2018-18074"],
            "details": "The Requests package before 2.20.0 for Python\nsends an HTTP Authorization header.",
            "fixed_in": ["2.20.0"],
            "id": "PYSEC-2018-28",
            "source": "osv",
            "summary": None,
            "withdrawn": None,
        },
        {"aliases": [], "id": "PYSEC-0", "fixed_in": [], "summary": "no fault after all", "withdrawn": "2023-01-01"},
    ],
}
A = Pin("a", "1")
B = Pin("b", "2")
C = Pin("c", "3")


def fake_index(releases: dict[Pin, Any]) -> Any:
    def fetch(pin: Pin) -> Any:
        if isinstance(releases[pin], str):
            raise NotAudited(releases[pin])
        return releases[pin]

    return fetch


def test_advisories_are_reported_unless_withdrawn() -> None:
    (found,) = advisories(VULNERABLE_PACKAGE)
    assert found.startswith("PYSEC-2018-28 CVE-2018-18074: The Requests package before 2.20.0")
    assert found.endswith("(fixed: 2.20.0)")
    assert "\n" not in found
    assert advisories(CLEAN_PACKAGE) == []
    assert advisories({"info": {"yanked": True, "yanked_reason": "broken"}, "vulnerabilities": []}) == [
        "withdrawn from the index: broken"
    ]


def test_complete_audit_without_advisories_passes() -> None:
    result = audit([A, B], fake_index({A: CLEAN_PACKAGE, B: CLEAN_PACKAGE}))
    assert result.exit_code == OK
    assert result.lines() == ["audited 2 of 2 locked versions, 0 with something known"]


def test_skipped_packages_are_counted_with_reasons_and_do_not_pass() -> None:
    result = audit([A, B, C], fake_index({A: CLEAN_PACKAGE, B: "HTTP status 404", C: CLEAN_PACKAGE}))
    assert result.exit_code == INCOMPLETE
    assert result.lines()[-2:] == [
        "audited 2 of 3 locked versions, 0 with something known",
        "skipped 1: HTTP status 404",
    ]


def test_advisory_takes_precedence_over_skipped_packages() -> None:
    result = audit([A, B], fake_index({A: VULNERABLE_PACKAGE, B: "HTTP status 404"}))
    assert result.exit_code == FOUND
    assert result.lines()[0].startswith("a 1: PYSEC-2018-28")


@pytest.mark.parametrize("document", [[], {}, {"vulnerabilities": None}, "text"], ids=["list", "empty", "null", "text"])
def test_unexpected_response_does_not_count_as_audited(document: Any) -> None:
    result = audit([A], lambda _pin: document)
    assert (result.audited, result.exit_code) == ([], INCOMPLETE)


def test_unresponsive_index_is_not_queried_forever() -> None:
    requested = []

    def fetch(pin: Pin) -> Any:
        requested.append(pin)
        raise NotAudited("HTTP status 404")

    locked = [Pin("a", str(number)) for number in range(50)]
    result = audit(locked, fetch)
    assert len(requested) == FAILURES_MAX
    assert len(result.skipped) == 50
    assert result.exit_code == INCOMPLETE


def test_audit_of_an_empty_lock_file_does_not_pass() -> None:
    assert audit([], fake_index({})).exit_code == INCOMPLETE


def test_every_version_in_both_lock_files_is_queried() -> None:
    texts = [(ROOT / name).read_text() for name in LOCKS]
    found = pins(texts)
    for text in texts:
        assert len(pins([text])) == sum("==" in line and not line.startswith((" ", "#")) for line in text.splitlines())
    assert {pin.name for pin in found} > {"aiohttp", "msgspec", "pysyncobj", "uvloop"}

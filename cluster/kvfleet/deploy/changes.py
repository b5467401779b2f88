"""The difference between two releases, as `kv deploy history` and `kv deploy rollback` print it."""

from collections.abc import Mapping, Sequence
from typing import Final

import msgspec

from kvfleet.deploy.configuration import Configuration
from kvfleet.deploy.releases import Release, ServiceSpec
from kvfleet.registry.checks import truncate_line

_NAMES_SHOWN_MAX: Final = 4


def have_same_code(one: Release, other: Release) -> bool:
    """Whether two releases have the same code and spec. Their settings, number of instances and scaling policy may
    differ.
    """
    spec = msgspec.structs.replace(one.spec, replicas=other.spec.replicas, scaling=other.spec.scaling)
    same_packages = (one.requirements, one.python) == (other.requirements, other.python)
    return same_packages and spec == other.spec and _bundle_digest(one) == _bundle_digest(other)


def describe(before: Release, after: Release, old: Configuration | None, new: Configuration | None) -> str:
    """Describe how two releases differ, in one line such as "packages: django 5.1 -> 5.2; command; settings: PASSWORD".
    Returns "" if they do not differ. `old` and `new` are the settings of the two releases; their values are never
    shown.
    """
    old_pins = before.pinned
    new_pins = after.pinned
    packages = [
        f"{name} {old_pins.get(name, 'none')} -> {new_pins.get(name, 'none')}"
        for name in _differing_keys(old_pins, new_pins)
    ]
    fields = [
        name
        for name in ServiceSpec.__struct_fields__
        if getattr(before.spec, name) != getattr(after.spec, name) and not (name == "package" and packages)
    ]
    settings = _differing_keys({} if old is None else old.values, {} if new is None else new.values)
    code = f"code: {before.version} -> {after.version}" if _bundle_digest(before) != _bundle_digest(after) else ""

    parts = (
        code,
        _format_names("packages: ", packages),
        _format_names("", fields),
        _format_names("settings: ", settings),
    )
    return truncate_line("; ".join(filter(None, parts)))


def _differing_keys(old: Mapping[str, object], new: Mapping[str, object]) -> list[str]:
    return [key for key in sorted({*old, *new}) if old.get(key) != new.get(key)]


def _bundle_digest(release: Release) -> str:
    return "" if release.bundle is None else release.bundle.digest


def _format_names(title: str, names: Sequence[str]) -> str:
    omitted = f" and {len(names) - _NAMES_SHOWN_MAX} more" if len(names) > _NAMES_SHOWN_MAX else ""
    return f"{title}{', '.join(names[:_NAMES_SHOWN_MAX])}{omitted}" if names else ""

"""Parses the TOML file of `kv deploy -f`. It has a table [service.NAME] for each service, and a table [app] if the
services form one application.
"""

import tomllib
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec

from kvfleet.deploy.releases import ServiceSpec
from kvstore.errors import BadRequest
from kvstore.util.text_files import NotText, read_text

SOURCE_FIELD: Final = "from"
BUILD_OPTIONS: Final = ("groups", "include")
"""Lists that say how the source is built. Like the source, they are not part of the spec."""

_TABLES_MERGED_WITH_DEFAULTS: Final = ("env", "strategy", "metadata", "labels")


class ServiceFile(NamedTuple):
    """A parsed service file. `tables`: the fields of each service, including those inherited from [app]; the field
    `from` is an absolute path or a URL. `is_application`: whether the file has an [app] table.
    """

    tables: dict[str, dict[str, Any]]
    is_application: bool


def read(path: Path) -> ServiceFile:
    """Read and parse a service file. TOML tables other than [app] and [service.NAME], such as [agent], are ignored.
    Raises BadRequest, OSError.
    """
    try:
        document = tomllib.loads(read_text(path))
        defaults = msgspec.convert(document.get("app", {}), dict[str, Any])
        services = msgspec.convert(document.get("service", {}), dict[str, dict[str, Any]])
    except (NotText, tomllib.TOMLDecodeError) as error:
        raise BadRequest(f"{path}: {error}") from None
    except msgspec.ValidationError:
        raise BadRequest(f"{path}: settings belong in [app] or [service.NAME], each a table") from None

    tables = {name: _merge_with_defaults(defaults, overrides, path) for name, overrides in services.items()}
    return ServiceFile(tables, "app" in document)


def _merge_with_defaults(defaults: dict[str, Any], overrides: dict[str, Any], path: Path) -> dict[str, Any]:
    tables_in_both = [
        name
        for name in _TABLES_MERGED_WITH_DEFAULTS
        if isinstance(defaults.get(name), dict) and isinstance(overrides.get(name), dict)
    ]
    table = defaults | overrides | {name: defaults[name] | overrides[name] for name in tables_in_both}

    if not isinstance(source := table.get(SOURCE_FIELD, ""), str):
        raise BadRequest(f"{path}: {SOURCE_FIELD!r} must be a folder, a wheel or a git URL, in quotes")
    for option in BUILD_OPTIONS:
        if not isinstance(values := table.get(option, []), list) or not all(isinstance(name, str) for name in values):
            raise BadRequest(f'{path}: {option!r} must be a list of names in quotes, such as ["a", "b"]')

    if source and "git+" not in source:
        table[SOURCE_FIELD] = str((path.parent / source).resolve())
    return table


def parse_spec(name: str, table: dict[str, Any]) -> ServiceSpec:
    """Convert the TOML table [service.NAME] into a `ServiceSpec`. The field `from` and the build options are ignored,
    because they are not part of a spec. Raises BadRequest.
    """
    try:
        fields = {key: value for key, value in table.items() if key not in (SOURCE_FIELD, *BUILD_OPTIONS)}
        if isinstance(routes := fields.get("route"), list | tuple):
            fields["route"] = " ".join(msgspec.convert(routes, list[str]))
        return msgspec.convert(fields, ServiceSpec)
    except msgspec.ValidationError as error:
        raise BadRequest(f"[service.{name}]: {error}") from None

"""Checks, when it is imported, that the installed wheels fit together. It imports nothing else of kvstore.

`kvstore` has all files. `kvstore-client` and `kvstore-testing` divide them between them, and cannot declare each other
as dependencies (testing-wheel/pyproject.toml). Installers let two wheels share a file, and remove it with either.
"""

import warnings
from contextlib import suppress
from importlib import metadata
from importlib.util import find_spec
from typing import Final

_FULL: Final = "kvstore"
_CLIENT: Final = "kvstore-client"
_KIT: Final = "kvstore-testing"


def _installed_versions() -> dict[str, str]:
    versions = {}
    for name in (_FULL, _CLIENT, _KIT):
        with suppress(metadata.PackageNotFoundError):
            versions[name] = metadata.version(name)
    return versions


def check(versions: dict[str, str], *, has_client_files: bool) -> None:
    """Raises ImportError if these wheels cannot work, and warns if the next uninstall would break them."""
    installed = " and ".join(f"{name} {version}" for name, version in versions.items())
    wheels = "." if _FULL in versions else "./client-wheel ./testing-wheel"
    repair = f"In a copy of the repository, run: pip uninstall -y {' '.join(versions)} && pip install {wheels}"

    if versions.keys() == {_KIT}:
        raise ImportError(f"{installed} needs {_CLIENT} of the same version. {repair}")
    if len(set(versions.values())) > 1:
        raise ImportError(f"{installed} are installed, but their versions must be equal. {repair}")
    if versions and not has_client_files:
        raise ImportError(f"files of {installed} were removed with another wheel that shared them. {repair}")
    if _FULL in versions and len(versions) > 1:
        warnings.warn(f"{installed} share files, so uninstalling one would break the rest. {repair}", stacklevel=2)


check(_installed_versions(), has_client_files=find_spec("kvstore.errors") is not None)

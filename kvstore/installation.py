"""Imported first by the test kit: `kvstore-testing` works only together with `kvstore-client` of the same version, and
cannot declare that as a dependency (testing-wheel/pyproject.toml).
"""

from importlib import metadata


def _version(distribution: str) -> str | None:
    try:
        return metadata.version(distribution)
    except metadata.PackageNotFoundError:
        return None


_kit = _version("kvstore-testing")
if _kit is not None and (_client := _version("kvstore-client")) != _kit:
    raise ImportError(
        f"kvstore-testing {_kit} needs kvstore-client {_kit}, but {_client or 'none'} is installed. Install both from "
        "the same copy of the repository: pip install ./client-wheel ./testing-wheel"
    )

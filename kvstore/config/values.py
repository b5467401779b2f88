"""Parsers of the values of settings.

Each takes text (flag, environment) or a TOML value (file) and returns the typed value, or raises ValueError with a
message that names the value and what is expected. The caller adds the setting and its source.
"""

import ipaddress
import os
import re
import shlex
from collections.abc import Callable, Mapping, Sequence
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from kvstore import limits

NAME: Final = re.compile(r"[a-z0-9][a-z0-9_.-]*")
# As kvstore.model.auth.NAME, which this layer cannot import.
_USER_NAME: Final = re.compile(rf"[A-Za-z0-9_][A-Za-z0-9_.@+-]{{0,{limits.AUTH_NAME_CHARS_MAX - 1}}}")
_HOST_LABEL: Final = re.compile(r"[A-Za-z0-9_]([A-Za-z0-9_-]{0,61}[A-Za-z0-9_])?")
_SIZE: Final = re.compile(r"(?P<number>\d{1,18})\s*(?P<suffix>|B|KiB|MiB|GiB)", re.IGNORECASE)
# Sizes that are refused, but recognized for `_size_advice`.
_OTHER_SIZE: Final = re.compile(r"(\d{1,9}(?:\.\d{1,9})?)\s*([KMGT])(?:i|B|iB)?", re.IGNORECASE | re.ASCII)
_SIZE_UNITS: Final = {"": 1, "b": 1, "kib": 1 << 10, "mib": 1 << 20, "gib": 1 << 30}
ORIGIN: Final = re.compile(r"([a-z][a-z0-9+.-]*://)([a-z0-9_.:\[\]-]+)/?")
# What browsers leave out of an origin.
USUAL_PORT: Final = {"http://": ":80", "https://": ":443"}
_TRUE: Final = ("true", "yes", "on", "1")
_FALSE: Final = ("false", "no", "off", "0")


class Address(NamedTuple):
    """A TCP address; `host` without brackets. `str()` gives HOST:PORT, with brackets around an IPv6 address."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @property
    def is_wildcard(self) -> bool:
        """Whether this is a listen address for all interfaces, which other machines cannot dial."""
        try:
            return ipaddress.ip_address(self.host).is_unspecified
        except ValueError:
            return False

    @property
    def is_loopback(self) -> bool:
        """True when only this machine can reach it. A name other than localhost is not looked up: False."""
        try:
            ip = ipaddress.ip_address(self.host)
        except ValueError:
            return self.host.lower() == "localhost"
        if isinstance(ip, ipaddress.IPv6Address) and ip.ipv4_mapped is not None:  # such as ::ffff:127.0.0.1
            return ip.ipv4_mapped.is_loopback
        return ip.is_loopback


def parse_name(written: str) -> str:
    """A node's name: [a-z0-9][a-z0-9_.-]{0,63}. Raises ValueError that says so."""
    if len(written) > limits.NAME_CHARS_MAX or NAME.fullmatch(written) is None:
        raise ValueError(
            f"{written!r} is not a node name: 1 to {limits.NAME_CHARS_MAX} of a-z 0-9 _ . -, a letter or digit first"
        )
    return written


def parse_address(written: str, *, port_min: int = 1) -> Address:
    """HOST:PORT, [IPV6]:PORT. Raises ValueError that says what is wrong with `written`."""
    host, colon, port = written.rpartition(":")
    if not colon or not port.isascii() or not port.isdigit() or len(port) > 5:
        raise ValueError(f"{written!r} is not HOST:PORT")
    if not port_min <= int(port) <= 65_535:
        raise ValueError(f"{written!r} has a port outside {port_min}..65535")

    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
        try:
            ipaddress.IPv6Address(host)
        except ValueError:
            raise ValueError(f"{written!r} has no IPv6 address between its brackets") from None
    elif ":" in host:
        raise ValueError(f"{written!r} is not HOST:PORT; an IPv6 address is written [::1]:PORT")
    elif not _is_host(host):
        raise ValueError(f"{written!r} has no host name or address before its port")
    return Address(host, int(port))


def _is_host(host: str) -> bool:
    labels = host.split(".")
    if labels[-1].isdigit():  # no top-level domain is a number
        try:
            ipaddress.IPv4Address(host)
        except ValueError:
            return False
        return True
    return len(host) <= limits.HOST_CHARS_MAX and all(_HOST_LABEL.fullmatch(label) for label in labels)


def text(value: Any) -> str:
    """Any text."""
    if not isinstance(value, str):
        raise ValueError(f"{value!r} is not text")
    return value


def _expand_home(path: str) -> str:
    """Expand a leading ~. No shell does that in a file, in a systemd unit, or after `--flag=`."""
    expanded = os.path.expanduser(path)
    if expanded.startswith("~"):
        raise ValueError(f"{path!r} begins with an unknown home directory; write ./{path} for a folder of that name")
    return expanded


def directory(value: Any) -> str:
    """A directory path with ~ expanded. It need not exist."""
    path = text(value)
    if not path or "\0" in path:
        raise ValueError(f"{path!r} is not a directory")
    return _expand_home(path)


def directory_or_none(value: Any) -> str:
    """A directory path, or empty."""
    return directory(value) if value else ""


def file_or_none(value: Any) -> str:
    """A file path, or empty. The file need not exist."""
    path = text(value)
    if "\0" in path:
        raise ValueError(f"{path!r} is not a file")
    return _expand_home(path)


def command_or_none(value: Any) -> str:
    """A command line with shell quoting, or empty. Errors do not show it."""
    try:
        words = shlex.split(text(value))
    except ValueError:
        words = []  # refused below
    if (value != "" and not words) or "\0" in value:
        raise ValueError("is not a command with its arguments")
    return text(value)


def name(value: Any) -> str:
    """A node's name."""
    return parse_name(text(value))


def address(value: Any) -> Address:
    """HOST:PORT with a port that can be advertised."""
    return parse_address(text(value))


def address_or_any_port(value: Any) -> Address:
    """HOST:PORT; port 0 leaves the choice to the operating system."""
    return parse_address(text(value), port_min=0)


def address_or_none(value: Any) -> Address | None:
    """Like `address_or_any_port`, or empty."""
    return address_or_any_port(value) if value else None


def advertised_address(value: Any) -> Address | None:
    """HOST or HOST:PORT, or empty. Without a port, the result has port 0."""
    written = text(value)
    if not written:
        return None

    _, _, after_ipv6 = written.rpartition("]")
    has_port = ":" in after_ipv6
    try:
        parsed = parse_address(written) if has_port else parse_address(f"{written}:0", port_min=0)
    except ValueError:
        raise ValueError(f"{written!r} is not HOST or HOST:PORT; an IPv6 address is written [::1]") from None
    if parsed.is_wildcard:
        raise ValueError(f"{written!r} is for listening; give a name or address that other machines can connect to")
    return parsed


def url(written: object) -> str:
    """http://HOST:PORT, or empty. Raises ValueError."""
    text = str(written)
    if text and not text.startswith(("http://", "https://")):
        raise ValueError(f"{text!r} is not a URL like http://127.0.0.1:8480")
    return text


def token(value: Any) -> str:
    """Printable text of bounded length. It may be secret, so errors never show it."""
    written = text(value)
    if len(written) > limits.CLUSTER_TOKEN_CHARS_MAX or not written.isprintable():
        raise ValueError(f"must be at most {limits.CLUSTER_TOKEN_CHARS_MAX} printable characters")
    return written


def _listed(value: Any, *, lower: bool = True) -> list[str]:
    """The words of a list or of comma-separated text."""
    items = value.split(",") if isinstance(value, str) else value
    if not isinstance(items, list | tuple):
        raise ValueError(f"{value!r} is not a list of words")
    stripped = [text(item).strip() for item in items]
    return [word.lower() if lower else word for word in stripped if word]


def master_names(value: Any) -> tuple[str, ...]:
    """At least one name, without spaces."""
    names = tuple(dict.fromkeys(_listed(value, lower=False)))  # without duplicates
    if not names or any(" " in word or not word.isprintable() for word in names):
        raise ValueError(f"{value!r} is not a list of names without spaces")
    return names


def words(known: Sequence[str]) -> Callable[[Any], tuple[str, ...]]:
    """Some of `known`, as a list or comma-separated. May be empty."""

    def parse(value: Any) -> tuple[str, ...]:
        chosen = tuple(_listed(value))
        if unknown := [word for word in chosen if word not in known]:
            raise ValueError(f"{unknown[0]!r} is not one of {', '.join(known)}")
        return chosen

    return parse


def hosts(value: Any) -> tuple[str, ...]:
    """Names of hosts, without ports. May be empty."""
    names = tuple(_listed(value))
    if invalid := [host for host in names if not _is_host(host)]:
        raise ValueError(f"{invalid[0]!r} is not the name of a host, without http:// and port")
    return names


def origins(value: Any) -> tuple[str, ...]:
    """Origins as browsers send them: SCHEME://HOST, with a port if it is not the usual one. May be empty."""
    normalized = []
    for word in _listed(value):
        origin = ORIGIN.fullmatch(word)
        if origin is None:
            raise ValueError(f"{word!r} is not an origin like https://dash.example")
        scheme, host_and_port = origin.groups()
        normalized.append(scheme + host_and_port.removesuffix(USUAL_PORT.get(scheme, "")))
    return tuple(normalized)


def user_names(value: Any) -> tuple[str, ...]:
    """Names of users, as a list or comma-separated. May be empty."""
    names = tuple(_listed(value, lower=False))
    if invalid := [user for user in names if not _USER_NAME.fullmatch(user)]:
        raise ValueError(f"{invalid[0]!r} is not the name of a user")
    return names


def audience(value: Any) -> str:
    """Bounded printable text, not empty."""
    if not value or len(text(value)) > limits.CLUSTER_TOKEN_CHARS_MAX or not value.isprintable():
        raise ValueError(f"must be 1 to {limits.CLUSTER_TOKEN_CHARS_MAX} printable characters")
    return text(value)


def peers(value: Any) -> Mapping[str, Address]:
    """NAME=HOST:PORT, several of them as a list or comma-separated; sorted by name, read-only."""
    items = [value] if isinstance(value, str) else value
    if not isinstance(items, list | tuple):
        raise ValueError(f"{value!r} is not a list of NAME=HOST:PORT")

    addresses: dict[str, Address] = {}
    entries = (entry for item in items for entry in text(item).split(","))  # each item may have several
    for entry in entries:
        peer, equals, host_and_port = entry.strip().partition("=")
        if not equals:
            raise ValueError(f"{entry!r} is not NAME=HOST:PORT")
        if parse_name(peer) in addresses:
            raise ValueError(f"{peer} is named twice")
        addresses[peer] = parse_address(host_and_port)
    return MappingProxyType(dict(sorted(addresses.items())))


def former_peers(value: Any) -> tuple[tuple[str, Address], ...]:
    """Like `peers`, but it may be empty, and a name may have had several addresses."""
    listed: list[tuple[str, Address]] = []
    for entry in _listed(value, lower=False):
        listed += peers(entry).items()
    pairs = tuple(dict.fromkeys(listed))  # without duplicates
    if len(pairs) > limits.PEERS_MAX:
        raise ValueError(f"{len(pairs)} are given, at most {limits.PEERS_MAX} are allowed")
    return pairs


def token_digests(value: Any) -> tuple[str, ...]:
    """Digests of cluster tokens, as a list or comma-separated. May be empty."""
    digests = tuple(_listed(value))
    if len(digests) > limits.FENCE_TOKENS_MAX or not all(re.fullmatch("[0-9a-f]{32}", digest) for digest in digests):
        raise ValueError(f"must be at most {limits.FENCE_TOKENS_MAX} digests of 32 hexadecimal digits")
    return digests


def switch(value: Any) -> bool:
    """A boolean, or a common word for one."""
    if isinstance(value, bool):
        return value
    if isinstance(value, str) and value.lower() in _TRUE + _FALSE:
        return value.lower() in _TRUE
    raise ValueError(f"{value!r} is neither true nor false")


def whole(unit: str, low: int, high: int) -> Callable[[Any], int]:
    """Parser of whole numbers within `low`..`high`; with the unit bytes, text may end in KiB, MiB or GiB."""

    def parse(value: Any) -> int:
        if isinstance(value, str):
            sized = _SIZE.fullmatch(value.strip()) if value.isascii() else None
            if sized is None or (sized["suffix"] and unit != "bytes"):
                advice = _size_advice(value) if unit == "bytes" else ""
                raise ValueError(f"{value!r} is not a whole number of {unit}{advice}")
            value = int(sized["number"]) * _SIZE_UNITS[sized["suffix"].lower()]

        if not isinstance(value, int) or isinstance(value, bool):
            raise ValueError(f"{value!r} is not a whole number of {unit}")
        if not low <= value <= high:
            raise ValueError(f"{value} is outside {low}..{high} {unit}")
        return value

    return parse


def _size_advice(written: str) -> str:
    """The accepted form of a size such as 2GB, 512m or 1.5GiB."""
    match = _OTHER_SIZE.fullmatch(written.strip())
    if match is None:
        return "; the units are KiB, MiB and GiB"

    number, prefix = match.groups()
    prefix_kib = {"K": 1, "M": 1 << 10, "G": 1 << 20, "T": 1 << 30}[prefix.upper()]
    size_kib = round(float(number) * prefix_kib)
    for unit, unit_kib in (("GiB", 1 << 20), ("MiB", 1 << 10)):
        if size_kib % unit_kib == 0:
            return f". Did you mean {size_kib // unit_kib}{unit}?"
    return f". Did you mean {size_kib}KiB?"


def one_of(*choices: str) -> Callable[[Any], str]:
    """Parser of one of a few words, in any case."""

    def parse(value: Any) -> str:
        word = text(value).lower()
        if word not in choices:
            raise ValueError(f"{value!r} is not one of {', '.join(choices)}")
        return word

    return parse

"""The usual and the odd values of each kind of field. Usual ones are few, so that requests meet at the same keys."""

import random
from collections.abc import Mapping, Sequence
from typing import Any, Final

from kvstore.etcd.records import LEASES_FROM

_INT64_MAX: Final = (1 << 63) - 1
_UINT64_MAX: Final = (1 << 64) - 1
_LARGEST: Final = (_INT64_MAX - 1, _INT64_MAX, _INT64_MAX + 1, -_INT64_MAX - 1, _UINT64_MAX, _UINT64_MAX + 1)
_NUMBERS: Final = (0, -1, -2, 0.0001, 10_001, 1 << 31, _INT64_MAX // 1000, *_LARGEST)
_SCORES: Final = ("inf", "-inf", "nan", "-0", "(1", "5e-324", "1.7976931348623157e308", "1e400")
_LONG_TEXTS: Final = (*("y" * size for size in (128, 129, 256, 257, 4088, 4096, 4097)), "é" * 256, "é" * 4096)
_TEXTS: Final = ("", "\0", "\0a\0b", "\udcff", "app\n", "app ", *_LONG_TEXTS)
_KEYS: Final = (*_TEXTS, "\udcff" * 4096, "k1", "l1", "h1", "s1", "z1", "x1", "__db1__:", "__db1__:k1", "__db16__:k")
_IDS: Final = ("0", "0-0", "5-*", "-", "+", "1-1\n", f"5-{_UINT64_MAX}", f"{_UINT64_MAX}-{_UINT64_MAX}", f"{1 << 64}")

KINDS: Final[Mapping[str, tuple[Sequence[Any], Sequence[Any]]]] = {
    "number": ((1, 1, 2, 3), _NUMBERS),
    "ttl": ((1, 30, 5_000, 70_000), _NUMBERS),
    "etcd_lease": ((LEASES_FROM + 1, LEASES_FROM + 2), (LEASES_FROM, *_NUMBERS)),
    "score": (("1", "2", "-1"), _SCORES),
    "lex": (("-", "+", "[1", "(2"), ("[", "")),
    "text": (("1", "2", "a"), (*_TEXTS, str(_INT64_MAX), "1e308")),
    "name": (("app", "app", "ann"), _TEXTS),
    "password": (("long enough",), _TEXTS),
    "group": (("g", "g", "h"), _TEXTS),
    "id": (("1-1", "2-1", "3-1"), _IDS),
    "end": (("k3", "m"), _KEYS),
    "key": (("k1", "k1", "k2"), _KEYS),
    "list": (("l1", "l1", "l2"), _KEYS),
    "hash": (("h1", "h1", "h2"), _KEYS),
    "set": (("s1", "s1", "s2"), _KEYS),
    "zset": (("z1", "z1", "z2"), _KEYS),
    "stream": (("x1", "x1", "x2"), _KEYS),
}
"""The usual values and the odd ones. A lone surrogate stands for a byte that is not UTF-8."""


class Draw(random.Random):
    """The random choices for one request. `odd_share` of its values are odd, and it has `option_share` of its options.

    `usual` replaces usual values. Its keys are a field ("PutOp.value"), a kind and a name ("text value"), a name or a
    kind; the first match counts.

    `fields` collects the name and the odd values of each field. The same seed with `replace`, which maps positions in
    that list to values, gives the same request with those values.
    """

    def __init__(
        self,
        seed: int,
        *,
        odd_share: float = 0.0,
        option_share: float = 0.3,
        usual: Mapping[str, Sequence[Any]] | None = None,
        replace: Mapping[int, Any] | None = None,
    ) -> None:
        super().__init__(seed)
        self.fields: list[tuple[str, Sequence[Any]]] = []
        self.option_share = option_share
        self.usual = usual or {}
        self._odd_share = odd_share
        self._replace = replace or {}

    def chance(self, share: float) -> bool:
        """True with the probability `share`."""
        return self.random() < share

    def value(self, field: str, kind: str, *, usual: Sequence[Any] = (), bounds: Sequence[Any] = ()) -> Any:
        """A value for a field of one of KINDS. `usual` replaces its usual values, and `bounds` adds odd ones."""
        usual_of_kind, odd_of_kind = KINDS[kind]
        name = field.rpartition(".")[2]
        for selector in (field, f"{kind} {name}", name, kind):
            if self.usual.get(selector):
                usual = self.usual[selector]
                break

        odd = (*odd_of_kind, *bounds)
        value = self.choice(odd if self.chance(self._odd_share) else usual or usual_of_kind)
        self.fields.append((field, odd))
        return self._replace.get(len(self.fields) - 1, value)


def to_bytes(value: object) -> bytes:
    """A value as it is sent."""
    return str(value).encode(errors="surrogateescape")

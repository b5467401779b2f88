"""Random byte mutations that leave protected spans intact."""

import random
from collections.abc import Sequence

Span = tuple[int, int]

EDGE_CASE_BYTES = (
    b"",
    b"\0",
    b"\xff" * 4,
    b"\x7f\xff\xff\xff",
    b"\x80\0\0\0",
    b"\r\n",
    b"\r\n\r\n",
    b"%00",
    b"%",
    b"-1",
    b"9" * 20,
    b"\xc0\x80",
    b"\xed\xa0\x80",
    b"{" * 64,
    b"[" * 64,
    b"A" * 300,
)


def atom_spans(data: bytes, atoms: Sequence[bytes]) -> list[Span]:
    """Return the positions of `atoms` in `data`."""
    spans: list[Span] = []
    for atom in atoms:
        at = data.find(atom)
        while atom and at >= 0:
            spans.append((at, at + len(atom)))
            at = data.find(atom, at + 1)
    return sorted(spans)


def damaged(rng: random.Random, data: bytes, atoms: Sequence[bytes] = (), times: int | None = None) -> bytes:
    """Apply one to four mutations (or `times`) to `data`, leaving every occurrence of `atoms` intact."""
    for _ in range(rng.randint(1, 4) if times is None else times):
        data = _mutate_once(rng, data, atom_spans(data, atoms))
    return data


def _mutate_once(rng: random.Random, data: bytes, protected: Sequence[Span]) -> bytes:
    at = rng.randint(0, len(data))
    for start, end in protected:
        if start < at < end:
            at = rng.choice((start, end))
    # Up to this position, bytes may be changed or cut.
    next_protected = next((start for start, _ in protected if start >= at), len(data))
    free = next_protected - at

    match rng.randrange(7):
        case 0 if free:
            return data[:at] + bytes((data[at] ^ 1 << rng.randrange(8),)) + data[at + 1 :]
        case 1 if free:
            return data[:at] + rng.randbytes(1) + data[at + 1 :]
        case 2 if free:
            return data[:at] + data[at + rng.randint(1, min(free, 40)) :]
        case 3:
            return data[:at] + rng.choice(EDGE_CASE_BYTES) + data[at:]
        case 4 if free:
            piece = data[at : at + rng.randint(1, min(free, 60))]
            return data[:at] + piece * rng.randint(2, 5) + data[at:]
        case 5 if free:
            length = min(free, rng.choice((1, 2, 4, 8)))
            return data[:at] + rng.choice((b"\xff", b"\0", b"\x7f")) * length + data[at + length :]
        case _:
            return data[:at] + rng.randbytes(rng.randint(1, 12)) + data[at:]

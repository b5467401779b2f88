"""Third-party histories with published verdicts, which our checker must reproduce."""

import pytest

from kvjepsen.checker import check
from kvjepsen.formats import read_history
from kvjepsen.records import History
from tests.support.commands import ROOT, kv
from tests.support.long_cases import long_except

CORPUS = ROOT / "jepsen-like" / "corpus"
VERDICTS = dict(line.split("\t") for line in (CORPUS / "verdicts.tsv").read_text(encoding="utf-8").splitlines())
VERDICT_WORDS = {"valid": "linearizable", "invalid": "not-linearizable"}


def load(name: str) -> tuple[History, str]:
    form, model = ("jepsen", "register") if name.startswith("jepsen-etcd") else ("porcupine-kv", "kv")
    return read_history(CORPUS / name, form), model


def test_every_file_has_a_verdict() -> None:
    files = {path.relative_to(CORPUS).as_posix() for path in CORPUS.glob("*/*")}
    assert files == set(VERDICTS)
    assert len(files) == 56
    assert list(VERDICTS.values()).count("linearizable") == 13


@pytest.mark.parametrize("name", VERDICTS)
def test_verdict_matches_published_one(name: str) -> None:
    history, model = load(name)
    assert VERDICT_WORDS[check(history, model).verdict] == VERDICTS[name]


@pytest.mark.parametrize("name", VERDICTS)
def test_witness_alone_is_not_linearizable(name: str) -> None:
    """The witness still fails when the outcome of every other write is made unknown."""
    history, model = load(name)
    witness = check(history, model).witness
    if witness is None:
        assert VERDICTS[name] == "linearizable"
        return

    alone = history.select(lambda op: op.key == witness.key and (op.i in witness.ops or op.f != "read"))
    for op in alone.operations:
        if op.i not in witness.ops and op.outcome != "fail":
            op.outcome = "info"
            op.ended = 1 << 62
        elif op.i not in witness.ops:
            op.error = None

    result = check(alone, model)
    assert VERDICT_WORDS[result.verdict] == "not-linearizable"
    assert result.witness is not None
    assert len(result.witness.ops) <= len(witness.ops)


@pytest.mark.parametrize(
    "name",
    long_except(
        ["jepsen-etcd/etcd_002.log", "jepsen-etcd/etcd_006.log", "kv/c10-bad.txt"],
        ["jepsen-etcd/etcd_002.log", "kv/c10-bad.txt"],
    ),
)
def test_check_command_gives_the_same_verdict(name: str) -> None:
    form = "jepsen" if name.startswith("jepsen-etcd") else "porcupine-kv"
    done = kv("chaos", "check", str(CORPUS / name), "--format", form)
    assert done.stdout == f"{VERDICTS[name]}\n"
    assert done.returncode == (0 if VERDICTS[name] == "linearizable" else 1)

"""docs/operations/running.md is true: its commands run from top to bottom, in one shell, on real nodes."""

import re
from pathlib import Path

import pytest

from tests.support.pages import blocks, read, run_commands
from tests.support.steady import STEADY

PAGE = "docs/operations/running.md"
PATIENCE_S = 500.0  # on a busy machine
PASSWORD = {"KV_NEW_PASSWORD": "correct horse"}
TLS_LINE = read(PAGE).partition("## Replace certificates")[0].count("\n")


def commands(*, about_tls: bool) -> list[str]:
    return [
        block.text
        for block in blocks(PAGE)
        if block.language == "sh" and block.reason is None and (block.line > TLS_LINE) == about_tls
    ]


@pytest.mark.long
def test_the_commands_of_the_page_run_from_top_to_bottom(tmp_path: Path) -> None:
    parts = run_commands(commands(about_tls=False), tmp_path, PATIENCE_S, variables=PASSWORD | STEADY)
    assert len(parts) == 11
    assert "red" in parts[2]
    assert parts[3].endswith("red")
    assert parts[4] == "redcolor\tred\n"
    assert "acknowledged by 3" in parts[5]
    assert "acknowledged by 3" in parts[6]
    assert "blue" in parts[7]


@pytest.mark.long
def test_the_commands_about_certificates_and_keys_run(tmp_path: Path) -> None:
    started, replaced, encrypted, rotated, moved = run_commands(commands(about_tls=True), tmp_path, PATIENCE_S)
    assert "acknowledged by 1" in started
    assert replaced.count("blue") == 2
    assert "acknowledged by 1" in encrypted
    assert '{key="20261130"} 0' in rotated
    assert "20261130" not in moved.partition("\n")[2]


# A node is killed once, at any moment of its start; what changes something is killed once, and given twice again.
UNLUCKY = r"""
kv() {
    local after=$((RANDOM % 2)).$((RANDOM % 10)) codes=0 again
    case "$*" in
        serve*)
            trap exit TERM  # only when the node in the foreground has ended, too
            timeout --foreground -s KILL "0.$((RANDOM % 10))" kv "$@" || true
            exec kv "$@" ;;
        *"snapshot save"*|*"snapshot restore"*|*"member "*|*"keyring "*|*"settings set"*) ;;
        *" -") command kv "$@"; return ;;
        *)
            for again in {1..60}; do  # 3 and 4: a node that was there is just being killed
                codes=0; command kv "$@" || codes=$?
                case "$codes" in 3|4) sleep 0.5 ;; *) break ;; esac
            done
            return "$codes" ;;
    esac
    timeout --foreground -s KILL "$after" kv "$@" || codes=$?
    for again in 1 2; do
        if command kv "$@"; then codes="$codes 0"; else codes="$codes $?"; fi
    done
    echo "after $after s: $codes: kv $*" >> unlucky
}
"""


@pytest.mark.long
@pytest.mark.parametrize("about_tls", [False, True])
def test_each_command_survives_a_kill_a_retry_and_a_repeat(about_tls: bool, tmp_path: Path) -> None:
    """Wherever a command is killed, the final state that the page promises is reached."""
    (tmp_path / "unlucky.sh").write_text(UNLUCKY)
    parts = run_commands(
        commands(about_tls=about_tls),
        tmp_path,
        PATIENCE_S,
        variables=PASSWORD | {"BASH_ENV": str(tmp_path / "unlucky.sh")},
    )
    done = (tmp_path / "unlucky").read_text()
    codes = re.findall(r"s: (\d+) (\d+) (\d+): kv ", done)
    assert len(codes) >= (3 if about_tls else 6)
    # What was not done was done before, and the message says so.
    refused = sum(code != "0" for each in codes for code in each[1:])
    said = re.findall(
        "is not a member|is a member already|there is something in it already|has no key|has a key", "".join(parts)
    )
    assert len(said) >= refused, (done, parts)
    if not about_tls:
        assert parts[4] == "redcolor\tred\n"
        assert "acknowledged by 3" in parts[5]

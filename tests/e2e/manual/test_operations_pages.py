"""The manual's commands for nodes that are not installed from bundles work on real nodes: start, repairs and
encryption.
"""

import re
from pathlib import Path

import pytest

from tests.support.pages import blocks, run_commands
from tests.support.steady import STEADY

PATIENCE_S = 500.0  # on a busy machine
PASSWORD = {"KV_NEW_PASSWORD": "correct horse"}


def commands(page: str) -> list[str]:
    return [block.text for block in blocks(f"docs/{page}.md")]


def repair_commands() -> list[str]:
    """The commands of the page on repairs, with the failures and waits that its text assumes in between."""
    (start,) = commands("operations/running")
    restore, replace, move, recover, reset_password = commands("operations/repair")
    wait_until_voter = (
        """until kv status -o json | grep -q '"name": "n4", "role": "[a-z]*", "voter": true'; do sleep 0.1; done"""
    )
    use_survivors = "export KV_ENDPOINTS=http://127.0.0.1:8480,http://127.0.0.1:8482"
    write = "until kv put --level all color {}; do sleep 0.2; done"
    stop = "kill '%?data-dir {0} ' && wait '%?data-dir {0} ' || true"
    return [
        f"{start}kv snapshot save monday.kvsnap",
        restore,
        f"kill -9 %3\nrm -r n3\n{replace}{use_survivors}\n{wait_until_voter}\n{write.format('green')}",
        f"{stop.format('n4')}\n{move}{write.format('blue')}",
        f"kill -9 %1 '%?n4-moved'\n{stop.format('n2')}\n{recover}",
        *commands("reference/limits"),
        f"{stop.format('n2-new')}\n{reset_password}",
    ]


def check_repairs(outputs: list[str]) -> None:
    _, restored, replaced, moved, recovered, settings, reset = outputs
    assert "red" in restored
    assert "acknowledged by 3" in replaced
    assert "acknowledged by 3" in moved
    assert "blue" in recovered
    assert "history_revisions_max" in settings
    assert "blue" in reset


@pytest.mark.long
def test_a_cluster_is_restored_repaired_and_recovered(tmp_path: Path) -> None:
    check_repairs(run_commands(repair_commands(), tmp_path, PATIENCE_S, variables=PASSWORD | STEADY))


@pytest.mark.long
def test_encryption_keys_are_rotated(tmp_path: Path) -> None:
    encrypted, rotated, moved = run_commands(commands("operations/encryption"), tmp_path, PATIENCE_S)
    assert "acknowledged by 1" in encrypted
    assert '{key="20261130"} 0' in rotated
    assert "20261130" not in moved.partition("\n")[2]


# Wraps `kv`. A node is killed once while it starts. A command that changes something is killed once, then run twice.
FAULT_INJECTING_KV_SCRIPT = r"""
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
@pytest.mark.parametrize("encryption", [False, True])
def test_each_command_survives_a_kill_a_retry_and_a_repeat(encryption: bool, tmp_path: Path) -> None:
    """No matter when a command is killed, the cluster reaches the final state that the page promises."""
    (tmp_path / "unlucky.sh").write_text(FAULT_INJECTING_KV_SCRIPT)

    outputs = run_commands(
        commands("operations/encryption") if encryption else repair_commands(),
        tmp_path,
        PATIENCE_S,
        variables=PASSWORD | {"BASH_ENV": str(tmp_path / "unlucky.sh")},
    )

    kill_log = (tmp_path / "unlucky").read_text()
    codes = re.findall(r"s: (\d+) (\d+) (\d+): kv ", kill_log)
    assert len(codes) >= (3 if encryption else 6)
    # A repeated command may fail only because its work is already done.
    refused = sum(code != "0" for each in codes for code in each[1:])
    explanations = re.findall(
        "is not a member|is a member already|the directory is not empty|has no key|has a key", "".join(outputs)
    )
    assert len(explanations) >= refused, (kill_log, outputs)
    if not encryption:
        check_repairs(outputs)

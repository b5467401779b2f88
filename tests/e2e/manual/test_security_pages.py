"""The commands of the pages on TLS and on users run on a real node, and can be repeated after an interruption."""

from pathlib import Path

import pytest

from tests.support.pages import blocks, run_commands

COMMANDS = [
    block.text
    for page in ("tls", "auth")
    for block in blocks(f"docs/operations/{page}.md")
    if block.language == "sh" and block.reason is None
]
PATIENCE_S = 600.0  # some thirty commands, each a process of its own
PASSWORDS = {"KV_NEW_PASSWORD": "correct horse", "KV_PASSWORD": "correct horse"}


def without_comments(text: str) -> list[str]:
    return [line.partition(" #")[0].rstrip() for line in text.splitlines()]


@pytest.mark.long
def test_the_commands_of_the_pages_run_from_top_to_bottom(tmp_path: Path) -> None:
    _, serving, _, using = run_commands(COMMANDS, tmp_path, PATIENCE_S, variables=PASSWORDS)
    assert "red" in serving
    assert "auth is enabled" in using
    assert "you are app, with the roles: apps" in using
    assert b"correct horse" not in (tmp_path / "n1.log").read_bytes()


@pytest.mark.long
def test_interrupted_procedure_can_be_repeated_without_loss(tmp_path: Path) -> None:
    """Runs half of the commands that create users, then all of them twice.

    The application keeps its access throughout, and existing certificates and keys are kept.
    """
    (certificates,) = (text for text in COMMANDS if "kv cert ca" in text)
    create_keys = blocks("docs/operations/encryption.md")[0].text.splitlines()[0]
    (users,) = (text for text in COMMANDS if "kv auth enable" in text)
    steps = without_comments(users)
    assert steps[-1] == "kv auth enable"
    put = "KV_USER=app kv put app/color red"
    repeatable_steps = [f"{step} || test $? = 4" for step in steps]
    steps_with_puts = [f"{step}\n{put}" for step in repeatable_steps]

    printed = run_commands(
        [
            f"{certificates}\n{create_keys}\nsha256sum pki/* /etc/kv/keys > before",
            "\n".join(f"{line} && exit 1" for line in [*without_comments(certificates), create_keys]),
            "sha256sum --quiet --check before\nstat -c %a /etc/kv/keys",
            "kv serve --data-dir n1 --listen 127.0.0.1:8480 2> n1.log &",
            "export KV_ENDPOINTS=127.0.0.1:8480 KV_USER=root",
            f"until {put}; do sleep 0.1; done",
            "\n".join([*steps[: len(steps) // 2], *steps_with_puts, *repeatable_steps]),
            "kv role list\nkv user list\nKV_USER=app kv put other x || echo refused: $?",
        ],
        tmp_path,
        PATIENCE_S,
        variables=PASSWORDS,
    )

    assert printed[2] == "600\n"
    assert printed[-1].count("apps") == 2
    assert "refused: 6" in printed[-1]

"""Tab in a real bash puts a key on the line as one word, whatever its characters, and runs none of it."""

import os
import pty
import shutil
import subprocess

import pytest

from tests.support.commands import environment_with_kv
from tests.support.steady import PATIENCE_S

pytestmark = pytest.mark.skipif(shutil.which("bash") is None, reason="bash is not installed")

CODE = "'$(touch ran)`touch ran`;\"!! \\* ü,'"
KEYS = [CODE, f"report/{CODE}", "user:1001:name", "a b/one", "a b/two", "mail@host=1"]

# Completion asks the real `kv`. Enter runs this function, which records its last argument.
STARTUP = """
eval "$(kv completion bash)"
kv() { printf '%s\\n' "${@: -1}" >> words; }
"""
# Completion gives up after a second, which a stalled machine may need.
PATIENT = f"import kvcli.limits; kvcli.limits.COMPLETE_S_MAX = {PATIENCE_S}"


def completed(kv_store, folder, lines):
    """Types each of `lines` into one bash, and returns the last word that each gives to kv."""
    client = kv_store.client(timeout_s=PATIENCE_S)
    for key in KEYS:
        client.put(key, "v")
    (folder / "startup").write_text(STARTUP)
    (folder / "sitecustomize.py").write_text(PATIENT)
    env = environment_with_kv(folder)
    env |= {"KV_ENDPOINTS": kv_store.endpoint, "TERM": "dumb", "HISTFILE": os.devnull, "INPUTRC": os.devnull}
    env["PYTHONPATH"] = os.pathsep.join(filter(None, [str(folder), env.get("PYTHONPATH")]))

    keyboard, terminal = pty.openpty()
    with open(keyboard, "wb", buffering=0) as keys, open(terminal, "rb") as stdin:
        keys.write("".join(f"{line}\n" for line in [*lines, "exit"]).encode())
        bash = ["bash", "--noprofile", "--rcfile", "startup", "-i"]
        options = {"cwd": folder, "env": env, "timeout": 4 * PATIENCE_S, "start_new_session": True}
        subprocess.run(bash, stdin=stdin, capture_output=True, check=True, **options)

    assert not (folder / "ran").exists()
    return (folder / "words").read_text(encoding="utf-8").splitlines()


COMMON = {
    "kv get report/\t": f"report/{CODE}",
    "kv get 'report/\t": f"report/{CODE}",
    'kv get "report/\t': f"report/{CODE}",
    "kv get user:1\t": "user:1001:name",
}
RARE = {
    "kv get user:\t": "user:1001:name",
    "kv get \\'\t": CODE,
    "kv get \"'\t": CODE,
    "kv get report/'\t": f"report/{CODE}",
    "kv get a\tt\t": "a b/two",
    "kv get 'a\tt\t": "a b/two",
    "kv get 'a b'/o\t": "a b/one",
    "kv get mail@h\t": "mail@host=1",
    "kv get k --level=qu\t": "--level=quorum",
    "kv lease gr\t": "grant",
    "kv import start\t": "startup",
    "true; X=1 kv get us\t": "user:1001:name",
}


@pytest.mark.parametrize("cases", [COMMON, pytest.param(RARE, marks=pytest.mark.long)], ids=["common", "rare"])
def test_completed_word_reaches_kv_unchanged(kv_store, tmp_path, cases):
    assert dict(zip(cases, completed(kv_store, tmp_path, cases), strict=True)) == cases

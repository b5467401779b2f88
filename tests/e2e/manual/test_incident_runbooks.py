"""The runbooks for deleted keys and a leaked password repair these incidents on a real node."""

import pytest

from tests.support.pages import blocks, run_commands

pytestmark = pytest.mark.long

PATIENCE_S = 500.0  # on a busy machine

START_NODE_SCRIPT = """
kv serve --data-dir n1 --listen 127.0.0.1:8480 --audit-log audit.log 2> n1.log &
export KV_ENDPOINTS=http://127.0.0.1:8480
until kv put app/color red; do sleep 0.2; done
"""
FILL_AND_BACK_UP_SCRIPT = """
seq 1 1500 | sed 's/.*/limit&=&/' | kv import --format env --prefix app/ -
kv snapshot save nightly.kvsnap
kv put app/code 4711 --ttl 1h
before=$(date -Ins)
"""
DELETE_COMMAND = "kv delete --prefix app/ --yes"
LEAK_CREDENTIALS_SCRIPT = """
kv role add apps
kv role grant apps read,write --prefix app/
KV_NEW_PASSWORD=leaked-password kv user add app
kv user grant app apps
KV_NEW_PASSWORD=root-password kv auth enable
export KV_USER=root KV_PASSWORD=root-password
stolen=$(KV_USER=app KV_PASSWORD=leaked-password kv token)
KV_USER= KV_PASSWORD= KV_TOKEN=$stolen kv put app/color black
until grep -q '"user": "app".*"kind": "write"' audit.log; do sleep 0.2; done
"""
USE_STOLEN_TOKEN = 'KV_USER= KV_PASSWORD= KV_TOKEN=$stolen kv get app/color || echo "exit code $?"'


def commands(runbook):
    return [block.text for block in blocks(f"docs/runbooks/{runbook}.md")]


def test_deleted_keys_are_restored_from_the_history_and_from_a_backup(tmp_path):
    keep_history, from_history, from_backup = commands("deleted-prefix")
    from_history = from_history.replace("'10 minutes ago'", '"$before"')
    steps = [
        START_NODE_SCRIPT + FILL_AND_BACK_UP_SCRIPT + DELETE_COMMAND,
        keep_history + from_history,
        DELETE_COMMAND,
        from_backup,
    ]

    deleted, restored, deleted_again, restored_again = run_commands(steps, tmp_path, PATIENCE_S)

    assert "1502 keys removed" in deleted.replace(",", "")
    assert "1501 keys removed" in deleted_again.replace(",", "")
    assert "key 'app/code': it had a lease" in restored
    assert restored.endswith("\n1501\n")
    assert restored_again.endswith("\n1501\n")


def test_a_leaked_password_is_replaced(tmp_path):
    change, audit, rotate = commands("leaked-password")
    audit = audit.removeprefix("ssh -t kv1 sudo ").replace("/var/log/kvstore/kv1/", "")
    steps = [START_NODE_SCRIPT + LEAK_CREDENTIALS_SCRIPT, change + USE_STOLEN_TOKEN, audit, rotate]

    _, changed, audited, rotated = run_commands(steps, tmp_path, PATIENCE_S)

    assert "exit code 6" in changed
    assert '"keys": ["app/color"]' in audited
    assert "apps" in rotated

"""Which keys `kv import` writes for a directory or a file."""

import pytest

from kvcli.exit_codes import Exit
from kvstore.model.primitives import database_prefix
from tests.support.table_store import TableStore


@pytest.mark.parametrize(
    ("arguments", "exit_code", "keys"),
    [
        pytest.param("--tree tree --prefix p/", Exit.OK, [b"p/a.txt", b"p/b.env"], id="tree"),
        pytest.param(
            "--tree tree --include *.txt --database 2 --prefix p/",
            Exit.OK,
            [database_prefix(2) + b"p/a.txt"],
            id="tree with include",
        ),
        pytest.param("--tree tree --strip-prefix a.", Exit.OK, [b"txt"], id="tree with strip-prefix"),
        pytest.param("tree/b.env --database 2", Exit.OK, [database_prefix(2) + b"NAME"], id="env file"),
        pytest.param("leased.ndjson --skip-leased", Exit.OK, [b"a"], id="leased keys"),
        pytest.param("broken.ndjson", Exit.INVALID, [], id="broken file"),
    ],
)
def test_imported_keys(arguments, exit_code, keys, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "tree").mkdir()
    for name, text in {
        "tree/a.txt": "text",
        "tree/b.env": "NAME=value\n",
        "leased.ndjson": '{"key": "a", "value": "1"}\n{"key": "b", "value": "1", "lease": 7}\n',
        "broken.ndjson": '{"key": "a", "value": "1"}\n{"key": \n',
    }.items():
        (tmp_path / name).write_text(text, encoding="utf-8")

    with TableStore() as store:
        assert store.run(f"kv import {arguments}").exit_code == exit_code
        assert sorted(store.cluster.node(store.leader).machine.contents.names(b"", None)) == keys

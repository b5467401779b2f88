"""`kv user admit`: one command gives an application its user, role and profile."""

from pathlib import Path
from types import SimpleNamespace

import click
import pytest

from kvcli.connection import application_profile
from kvstore.client import Client
from kvstore.errors import Forbidden
from kvstore.testing import InProcessStore
from tests.support.cli.kv_command import Kv

PASSWORD = Path("shop-credentials/password")


@pytest.fixture
def kv(
    kv_store: InProcessStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfdbinary: pytest.CaptureFixture[bytes]
) -> Kv:
    monkeypatch.chdir(tmp_path)
    return Kv([kv_store.environment["KV_ENDPOINTS"]], monkeypatch, capfdbinary)


def test_profile_may_only_take_and_release_its_locks(kv: Kv, monkeypatch: pytest.MonkeyPatch) -> None:
    kv("user", "admit", "shop", "--locks", "locks/shop/")
    monkeypatch.setenv("KV_NEW_PASSWORD", "long enough")
    kv("auth", "enable")

    assert PASSWORD.stat().st_mode & 0o777 == 0o600
    assert PASSWORD.read_bytes().strip() not in b"".join(kv.output)

    with Client.from_profile("shop-credentials/client.toml", timeout_s=60) as shop:
        for _ in range(2):
            with shop.lock("locks/shop/job", ttl=600, wait_s=0):
                pass
        with pytest.raises(Forbidden):
            shop.put("shop/color", "red")


def test_rerun_keeps_the_password_and_new_user_gets_a_fresh_one(kv: Kv) -> None:
    kv("user", "admit", "shop", "--keys", "shop/")
    first = PASSWORD.read_text()

    kv("user", "admit", "shop", "--read", "flags/")
    assert PASSWORD.read_text() == first
    assert len(kv.json("role", "show", "app-shop")["permissions"]) == 2

    kv("user", "delete", "shop")
    kv("user", "admit", "shop", "--keys", "shop/")
    assert PASSWORD.read_text() != first


@pytest.mark.parametrize(
    "arguments",
    [("blog",), ("root", "--keys", "a"), ("a/b", "--keys", "a"), ("blog", "--keys", "a", "--out", "shop-credentials")],
    ids=" ".join,
)
def test_invalid_request_changes_nothing(kv: Kv, arguments: tuple[str, ...]) -> None:
    kv("user", "admit", "shop", "--redis-db", "1")
    before = kv.json("auth", "status"), PASSWORD.read_text()
    kv("user", "admit", *arguments, code=2)
    assert (kv.json("auth", "status"), PASSWORD.read_text()) == before


def test_narrow_verbs_are_granted(kv: Kv) -> None:
    kv("user", "admit", "shop", "--channels", "a/", "--read", "b/")
    verbs = [each["verbs"] for each in kv.json("role", "show", "app-shop")["permissions"]]
    assert verbs == [["publish", "subscribe"], ["read", "consume"]]


def test_admit_shows_its_grants_and_that_auth_is_off(kv: Kv, monkeypatch: pytest.MonkeyPatch) -> None:
    kv("user", "admit", "shop", "--keys", "", "--yes")
    for text in (b"read,write,delete,watch,lease on all keys", b"authentication is off"):
        assert text in kv.output[-1]

    for name in ("KV_NEW_PASSWORD", "KV_PASSWORD"):
        monkeypatch.setenv(name, "long enough")
    kv("auth", "enable")
    kv("user", "admit", "blog", "--read", "flags/", "--user", "root")
    assert b"read,consume on prefix flags/" in kv.output[-1]
    assert b"warning" not in kv.output[-1]


@pytest.mark.parametrize(("name", "text"), [("password", "mine"), ("client.toml", '[client]\nuser = "shop"\n')])
def test_files_of_the_operator_are_not_replaced(kv: Kv, name, text):
    Path(name).write_text(text)
    before = kv.json("auth", "status")
    kv("user", "admit", "shop", "--keys", "shop/", "--out", ".", code=2)
    assert (kv.json("auth", "status"), Path(name).read_text()) == (before, text)


def test_only_a_ca_that_came_with_the_profile_is_replaced(tmp_path):
    def check():
        application_profile.check_folder(tmp_path, "shop", chosen, is_new_user=True)

    chosen = SimpleNamespace(endpoints=[], tls=SimpleNamespace(cacert=tmp_path / "cluster.pem"))
    chosen.tls.cacert.write_text("first")
    application_profile.new_password(tmp_path)
    check()  # an interrupted run can be repeated

    (tmp_path / "ca.pem").write_text("mine")
    with pytest.raises(click.UsageError, match=r"ca\.pem would be replaced"):
        check()

    application_profile.write(tmp_path, "shop", chosen)
    chosen.tls.cacert.write_text("renewed")
    check()

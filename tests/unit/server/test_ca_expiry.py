"""The expiry that a node reports for its CA."""

import pytest

from kvstore.tls import authority
from kvstore.tls.certificates import ServerFiles, load


@pytest.mark.parametrize("issuer", ["old", "new"])
def test_of_two_trusted_cas_only_the_issuer_counts(tmp_path, issuer):
    cas = {name: authority.make_ca(tmp_path / name, days=days) for name, days in (("old", 5), ("new", 900))}
    both = tmp_path / "both.pem"
    both.write_bytes(b"".join(each.cert.read_bytes() for each in cas.values()))
    node = authority.make_node(tmp_path / issuer, "n1")

    contexts = load(
        ServerFiles(str(node.cert), str(node.key), str(both), client_ca="", client_auth="optional", version_min="1.3"),
        "n1",
    )
    assert contexts.ca_expires_s == cas[issuer].expires.timestamp()

"""Uses the client that openapi-python-client has generated, at the endpoint in its argument."""

import sys
from io import BytesIO

from generated import Client, models
from generated.api.cluster import get_cluster
from generated.api.keys import get, get_range, put, transact
from generated.api.keyspace import get_dump, post_restore
from generated.types import File

client = Client(sys.argv[1])

written = put.sync("app/color", client=client, body=File(BytesIO("grün".encode())), level=models.PutLevel.ALL)
assert written.outcome == "committed"
assert get.sync("app/color", client=client).payload.read() == "grün".encode()

transaction = models.TxnBody(
    compare=[models.CompareBody(key="app/color", to=written.revision)],
    then=[models.PutStep(op=models.PutStepOp.PUT, key="app/size", value="7")],
)
assert transact.sync(client=client, body=transaction).succeeded

page = get_range.sync(client=client, prefix="app/", text=True)
assert [(record.key, record.value) for record in page.records] == [("app/color", "grün"), ("app/size", "7")]

problem = put.sync("app/color", client=client, body=File(BytesIO(b"red")), if_match='"999"')
assert (problem.code, problem.outcome) == ("precondition_failed", "not_applied")
assert get.sync("absent", client=client).code == "key_not_found"

dump = get_dump.sync(client=client, prefix="app/")
assert post_restore.sync_detailed(client=client, body=models.RestoreBody(parts=dump.parts)).status_code == 200
assert get_cluster.sync(client=client).leader == "n1"

"""Uses the Python client that openapi-generator has generated, at the endpoint in its argument."""

import sys

import openapi_client as api

client = api.ApiClient(api.Configuration(host=sys.argv[1]))
keys = api.KeysApi(client)

written = keys.put("app/color", body="grün".encode(), level="all")
assert written.outcome == "committed"
assert keys.get("app/color") == "grün".encode()

transaction = api.TxnBody(
    compare=[api.CompareBody(key="app/color", to=api.CompareBodyTo(written.revision))],
    then=[api.TxnBodyThenInner(api.PutStep(op="put", key="app/size", value="7"))],
)
assert keys.transact(txn_body=transaction).succeeded

page = keys.get_range(prefix="app/", text=True)
assert [(record.key, record.value) for record in page.records] == [("app/color", "grün"), ("app/size", "7")]

problem = None
try:
    keys.put("app/color", body=b"red", if_match='"999"')
except api.ApiException as error:
    problem = error.data
assert (problem.code, problem.outcome) == ("precondition_failed", "not_applied")

batch = api.BatchBody(ops=[api.BatchBodyOpsInner(api.GetOp(op="get", key=key)) for key in ("app/size", "absent")])
found, absent = (result.actual_instance for result in keys.post_batch(batch, text=True).results)
assert (found.value, absent.code) == ("7", "key_not_found")
assert api.ClusterApi(client).get_cluster().leader == "n1"

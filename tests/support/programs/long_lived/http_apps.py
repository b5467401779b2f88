"""An application of the store's own client."""


def start(deployment, _request):
    client = deployment.client("kvstore", deployment.admit("kvstore", "--keys", "kvstore/"))
    watch = deployment.enter_context(client.watch("kvstore/round"))
    lock = deployment.enter_context(client.lock("kvstore/lock"))

    def run_round(number):
        value = b"%d" % number
        client.put("kvstore/round", value)
        assert any(event.value == value for event in watch)
        lock.check()

    return {"kvstore": run_round}

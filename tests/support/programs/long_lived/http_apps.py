"""An application of the store's own client."""

from tests.support.programs.long_lived.deployment import LOCK_TTL_S


def start(deployment, _request, **lock_options):
    client = deployment.client("kvstore", deployment.admit("kvstore", "--keys", "kvstore/"))
    watch = deployment.enter_context(client.watch("kvstore/round"))
    lock = deployment.enter_context(client.lock("kvstore/lock", **lock_options))

    def run_round(number):
        value = b"%d" % number
        client.put("kvstore/round", value)
        assert any(event.value == value for event in watch)
        lock.check()

    return {"kvstore": run_round}


def start_reconnecting(deployment, request):
    return start(deployment, request, ttl=LOCK_TTL_S)

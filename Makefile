# Names for the scripts; what they do is said in the scripts.
.PHONY: setup quickstart test test-long chaos generate lock extras

setup:
	./cluster/setup.sh dev

quickstart:
	./cluster/quickstart.sh

test:
	./tests/run.sh

test-long:
	./tests/run.sh --long

chaos:
	. .venv/bin/activate && kv chaos suite --out chaos-suite

# The pages of the reference that are made from the code.
generate: setup
	.venv/bin/python -m kvstore.http docs/reference/http-api.md
	.venv/bin/python -m kvcli.reference > docs/reference/cli.md
	.venv/bin/python -m kvstore.config > docs/reference/configuration.md
	.venv/bin/python -m kvstore.telemetry > docs/reference/metrics.md
	.venv/bin/python -m kvstore.redis > docs/reference/redis-commands.md
	.venv/bin/python -m tests.tools.client_reference > docs/reference/python-api.md

lock:
	./.ci/lock

extras:
	./cluster/install-extras.sh

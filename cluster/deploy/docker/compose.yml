# Three nodes on one machine, to try it out; the HTTP API is at 127.0.0.1:8480, 8482 and 8484.
#
#   docker compose -f cluster/deploy/docker/compose.yml up --build
#
# There is no TLS and no auth: every program on this machine can read and change every key. KV_ALLOWED_HOSTS keeps
# the pages of web sites out.
#
# tests/e2e/operations/test_named_nodes.py runs three nodes with these names, variables and health checks. The file is not
# tested with Docker itself.
name: kvstore

x-node: &node
  # No `image`: services are built in parallel, and a shared tag can collide. Each gets its own, from the same layers.
  build:
    context: ../../..
    dockerfile: cluster/deploy/docker/Dockerfile
  restart: on-failure
  # A leader hands over when it is stopped, and what was taken in is answered.
  stop_grace_period: 30s
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  ulimits:
    nofile: 32768
  networks: [kvstore]
  healthcheck:
    # /readyz answers 503 until there is a leader, which the urllib of Python raises.
    test:
      - CMD
      - python
      - -c
      - "import os, urllib.request; urllib.request.urlopen('http://' + os.environ['KV_LISTEN'] + '/readyz', timeout=2)"
    interval: 5s
    timeout: 3s
    retries: 3
    start_period: 30s

services:
  n1:
    <<: *node
    hostname: n1
    environment:
      KV_NAME: n1
      KV_ALLOWED_HOSTS: n1
      KV_LISTEN: n1:8480
      KV_LISTEN_PEER: n1:8481
      KV_PEERS: n1=n1:8481,n2=n2:8481,n3=n3:8481
      KV_CLUSTER_TOKEN: compose
      KV_INSECURE_BIND: "true"
    ports: ["127.0.0.1:8480:8480"]
    volumes: ["n1:/data"]
  n2:
    <<: *node
    hostname: n2
    environment:
      KV_NAME: n2
      KV_ALLOWED_HOSTS: n2
      KV_LISTEN: n2:8480
      KV_LISTEN_PEER: n2:8481
      KV_PEERS: n1=n1:8481,n2=n2:8481,n3=n3:8481
      KV_CLUSTER_TOKEN: compose
      KV_INSECURE_BIND: "true"
    ports: ["127.0.0.1:8482:8480"]
    volumes: ["n2:/data"]
  n3:
    <<: *node
    hostname: n3
    environment:
      KV_NAME: n3
      KV_ALLOWED_HOSTS: n3
      KV_LISTEN: n3:8480
      KV_LISTEN_PEER: n3:8481
      KV_PEERS: n1=n1:8481,n2=n2:8481,n3=n3:8481
      KV_CLUSTER_TOKEN: compose
      KV_INSECURE_BIND: "true"
    ports: ["127.0.0.1:8484:8480"]
    volumes: ["n3:/data"]

networks:
  kvstore: {}

volumes:
  n1: {}
  n2: {}
  n3: {}

"""The limits that the platform enforces. A constant that has a unit includes it in its name."""

from typing import Final

from kvstore import limits as store_limits

# The registry of services: what one host's agent keeps and checks, and what its callers may ask for.
FLEET_INSTANCES_MAX: Final = 500
FLEET_TEXT_CHARS_MAX: Final = 200
FLEET_TAGS_MAX: Final = 32
FLEET_METADATA_MAX: Final = 32
FLEET_WEIGHT_MAX: Final = 256
FLEET_CHECK_S_MIN: Final = 0.1  # the range of a health check's interval, timeout and TTL
FLEET_CHECK_S_MAX: Final = 3_600.0
FLEET_CHECK_THRESHOLD_MAX: Final = 100  # for a health check's `rise` and `fall`
FLEET_CHECKS_AT_ONCE_MAX: Final = 64
FLEET_LEASE_S: Final = 10.0  # the TTL of the lease that shows that a host's agent is alive
FLEET_PUBLISH_S_MIN: Final = 0.2  # the pause between two writes of a host's instances to the store
FLEET_HOST_EXPIRY_S: Final = 3_600.0  # a host whose agent is down for this long leaves the registry
FLEET_FIRST_CONTACT_S: Final = 5.0  # how long a query waits for a new agent to reach the store
FLEET_WAIT_S_MAX: Final = 600.0  # how long a blocking query may wait
FLEET_BLOCKING_REQUESTS_MAX: Final = 2_000
FLEET_BODY_BYTES_MAX: Final = 64 << 10
FLEET_SHUTDOWN_S_MAX: Final = 1.0

# Scaling.
FLEET_LOAD_SAMPLE_S: Final = 5.0
FLEET_LOAD_WINDOW_S: Final = 30.0
FLEET_SCALE_STEP_S_MAX: Final = 120.0  # the longest wait for the last step's instances before scaling up again
FLEET_SCALE_DOWN_S: Final = 300.0  # how long demand must stay low before a service is scaled down

# HAProxy and its routes.
FLEET_PROXY_POLL_S: Final = 0.5
FLEET_PROXY_LINE_BYTES_MAX: Final = 8 << 10  # half of tune.bufsize
FLEET_PROXY_RESPONSE_S_MAX: Final = 5.0
FLEET_PROXY_IDLE_S: Final = 65  # above the 60 s after which most load balancers close an idle connection themselves
FLEET_PROXY_IDLE_S_MAX: Final = 3_600
FLEET_PROXY_OLD_WORKERS_MAX: Final = 50  # reloads that a worker with open connections survives
FLEET_PROXY_HOPS_MAX: Final = 3  # trusted proxies in a row
FLEET_PROXY_SERIES_MAX: Final = 2_000  # combinations of service, method and status in the metrics
FLEET_RESOLVE_S: Final = 10.0  # the interval between DNS lookups of an instance's host name
FLEET_TUNNEL_IDLE_S: Final = 3_600  # the idle timeout of WebSockets and other tunnels
FLEET_ROUTE_TIMEOUT_S: Final = 60
FLEET_ROUTE_TIMEOUT_S_MAX: Final = 86_400
FLEET_ROUTE_BODY_MIB_MAX: Final = 1 << 20
FLEET_CALLERS_MAX: Final = 200
FLEET_FIREWALL_CHECK_S: Final = 4.0
FLEET_ROUTE_ERRORS_MAX: Final = 1_000_000

# Supervised programs: the limits of one program, and how the agent supervises it.
FLEET_MEMORY_MIB_MAX: Final = 1 << 20
FLEET_OPEN_FILES_MAX: Final = 1 << 20
FLEET_STOP_S_MAX: Final = 3_600
FLEET_LOG_MIB_MAX: Final = 1 << 10
FLEET_LOG_FILES_MAX: Final = 100
FLEET_REPLICAS_MAX: Final = 200
FLEET_RECONCILE_S: Final = 0.5  # the interval at which a host compares its tasks with its assignments
FLEET_DRAIN_S_MIN: Final = 1.0  # the time that proxies get to notice that an instance is stopping
FLEET_EXITED_TASKS_KEPT: Final = 20

# Deployments: how long one may take, how many are retained (a retained release keeps its settings), and how long a host
# may be silent before others take over its instances; its lease has expired long before.
FLEET_DEADLINE_S_MAX: Final = 86_400
FLEET_DEPLOYMENTS_KEPT: Final = 20
FLEET_HOST_LOST_S: Final = 30.0
FLEET_ERROR_LOG_LINES: Final = 10
FLEET_LOG_REQUEST_LINES_MAX: Final = 10_000
FLEET_LOG_RESPONSE_BYTES_MAX: Final = 64 << 10
FLEET_CRASHES_MAX: Final = 3
FLEET_CRASH_RESET_S: Final = 600.0  # after running for so long, a program's crash count is reset
FLEET_PROBATION_S: Final = 120.0  # crashes so soon after a deployment was complete still roll it back
FLEET_PREPARE_FAILURES_MAX: Final = 3  # hosts that try to prepare a release before it counts as broken
FLEET_PORTS_TRIED_MAX: Final = 1_000
FLEET_REBALANCE_S: Final = 600.0  # how long after a drain ends instances move back to the host
FLEET_EXTRA_PORTS_MAX: Final = 8
FLEET_APP_SERVICES_MAX: Final = 20  # each has two steps in the transaction of a deployment
FLEET_BUNDLE_BYTES_MAX: Final = 32 << 20
FLEET_BUNDLE_UNPACKED_BYTES_MAX: Final = 256 << 20
FLEET_BUNDLES_KEPT: Final = 5  # per service, in addition to the serving release's bundle
FLEET_JOBS_MAX: Final = 8  # concurrent one-off commands on one host
FLEET_JOB_OUTPUT_BYTES_MAX: Final = 16 << 20
FLEET_JOB_LOG_LINES: Final = 30
FLEET_INSTALL_S_MAX: Final = 900.0
FLEET_KUBECTL_S_MAX: Final = 120.0
FLEET_DISK_FREE_BYTES_MIN: Final = 512 << 20
FLEET_ENVIRONMENTS_KEPT: Final = 5
FLEET_CONTROLLER_STEP_S: Final = 1.0
FLEET_RELEASES_KEPT: Final = 100
FLEET_MIN_UPTIME_S: Final = 1.0  # how long a process without a health check must run to count as healthy
FLEET_MASKED_CHARS_MIN: Final = 6  # masking "0" or "False" would garble a message, and give the value away
FLEET_CONFIG_BYTES_MAX: Final = 256 << 10

# Webhooks: how long a receiver may take, how often an event is sent, and the pauses between.
WEBHOOK_S_MAX: Final = 300.0  # the largest request timeout that a webhook may have
WEBHOOK_CONNECT_S_MAX: Final = 10.0
WEBHOOK_TRIES_DEFAULT: Final = store_limits.WEBHOOK_TRIES_DEFAULT
WEBHOOK_TRIES_MAX: Final = store_limits.WEBHOOK_TRIES_MAX
WEBHOOK_PAUSE_S_MIN: Final = 1.0
WEBHOOK_PAUSE_S_MAX: Final = 600.0

# Schedules: how late a run may start, how far a host's clock may be ahead, after how long a run on a silent host is
# lost, and how often a run is retried.
SCHEDULE_LATE_S_MAX: Final = 3_600.0  # how long after its due time a run may still start
SCHEDULE_AHEAD_S_MAX: Final = 300.0  # how far the scheduler's clock may be ahead of the store's
SCHEDULE_LOST_S: Final = 30.0  # a run counts as lost after its host has been silent for this long
SCHEDULE_RETRY_MAX: Final = store_limits.SCHEDULE_RETRY_MAX

"""The limits that the harness enforces. The name of each constant includes its unit."""

from typing import Final

# `kv chaos odds`: the size of a trial cluster, and of a cluster in which every subset of nodes is failed.
ODDS_TRIAL_NODES_MAX: Final = 9
ODDS_EXHAUSTIVE_NODES_MAX: Final = 5
# The number of faults in one combination.
ODDS_COMBINED_FAULTS_MAX: Final = 3
# The duration of a trial in which nodes fail and recover at random.
ODDS_OVER_TIME_S_MAX: Final = 86_400.0

# History files, and the limits at which the search for one key's linearization gives up with "unknown".
HISTORY_LINE_BYTES_MAX: Final = 4 << 20
CHECK_OPS_PER_KEY_MAX: Final = 10_000
CHECK_CONCURRENT_OPS_MAX: Final = 100
CHECK_STATES_PER_KEY_MAX: Final = 500_000
CHECK_KEY_S_MAX: Final = 10.0
WITNESS_S_MAX: Final = 5.0
# How many totals the additions with an unknown outcome may have, for a check of a final sum.
CHECK_SUBSET_SUMS_MAX: Final = 1 << 20
# A search in a history of Redis commands has no time limit, so that a seed has the same result on every machine.
CHECK_REDIS_STATES_MAX: Final = 200_000

# A run of the fault-injection harness.
CHAOS_RUN_S_MAX: Final = 86_400
CHAOS_RATE_HZ_MAX: Final = 10_000
CHAOS_ATTACH_S_MAX: Final = 3.0
CHAOS_OPEN_FILES: Final = 16_384  # the clients have a few hundred connections to each node

# One heavy operation: its duration including setup, and the priority of the process that sends it.
OVERLOAD_S_MAX: Final = 600.0
OVERLOAD_NICENESS: Final = 10

# A run's report: limits on its input, its plots and the size of the page, however long the history is.
RESULTS_BYTES_MAX: Final = 64 << 20
REPORT_BYTES_MAX: Final = 16 << 20
REPORT_TEXT_CHARS_MAX: Final = 400
REPORT_COMMAND_CHARS_MAX: Final = 4_096
REPORT_ROWS_MAX: Final = 300
REPORT_POINTS_MAX: Final = 4_000
REPORT_BUCKETS_MAX: Final = 240
REPORT_NODES_MAX: Final = 32
REPORT_WINDOWS_MAX: Final = 10
REPORT_WINDOW_OPS_MAX: Final = 40

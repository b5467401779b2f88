"""The specification of a service and the status of its deployment, for Python programs.

The public import path of `kvfleet.deploy.releases`.
"""

from kvfleet.deploy.releases import *  # noqa: F403

# isort: off
# Names of earlier releases.
from kvfleet.deploy.releases import (  # noqa: F401
    validate_spec as checked_spec,
    serving_target as in_force,
    no_eligible_host_message as nobody_runs,
    releases_table as releases_of,
    rollouts_table as rollouts_of,
    assignments_table as runs_of,
    service_row_for as service_for,
    services_table as services_of,
    with_serving_replicas as serving_row,
    statuses_table as statuses_of,
    desired_replicas as wanted,
    with_scaling_range as with_range,
)

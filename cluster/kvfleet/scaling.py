"""`ScalingPolicy`, for Python programs.

The public import path of `kvfleet.deploy.scaling`.
"""

from kvfleet.deploy.scaling import *  # noqa: F403

# isort: off
# Names of earlier releases.
from kvfleet.deploy.scaling import (  # noqa: F401
    LoadMetric as Figure,
    scaled_down as fewer,
    aggregate_metrics as figures_of,
    scaled_up as more,
)

"""`ScalingPolicy`, for Python programs.

The public import path of `kvfleet.deploy.scaling`.
"""

from kvfleet.deploy.scaling import *  # noqa: F403

"""`ScalingPolicy`, for Python programs.

The public import path of `kvfleet.deploy.scaling`.
"""

from kvfleet.deploy.scaling import ScalingPolicy

__all__ = ["ScalingPolicy"]

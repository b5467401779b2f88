"""`Deployments`: deploy, scale and roll back services from Python.

The public import path of `kvfleet.deploy.deployments`.
"""

from kvfleet.deploy.deployments import *  # noqa: F403

# isort: off
# Names of earlier releases.
from kvfleet.deploy.deployments import (  # noqa: F401
    lock_package_code as code_of,
    default_service_name as service_of,
    deployment_to_json as shown,
)

"""`Deployments`: deploy, scale and roll back services from Python.

The public import path of `kvfleet.deploy.deployments`.
"""

from kvfleet.deploy.deployments import Deployments

__all__ = ["Deployments"]

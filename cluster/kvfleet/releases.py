"""The specification of a service and the status of its deployment, for Python programs.

The public import path of `kvfleet.deploy.releases`.
"""

from kvfleet.deploy.releases import Deployment, DeploymentStatus, DeploymentStrategy, ServiceSpec, StrategyType

__all__ = ["Deployment", "DeploymentStatus", "DeploymentStrategy", "ServiceSpec", "StrategyType"]

"""Applications: groups of services that share code, settings and secrets, and are deployed or rolled back together.

An application is named after its first service, whose rows in the store hold the settings, the encryption key and the
code bundles. A deployment writes a release for every service in one transaction. Each of these releases names the
application, and lists the release numbers of all its services (`members`).

1. No service starts an instance until the releases of all services are prepared on their hosts, and the release command
   (such as a migration) has succeeded.
2. No service's deployment succeeds until all services have completed their rollout. If one service fails, all are
   rolled back.
3. A host gives a service the application's settings only if the first service's release lists that service as a member.
   Otherwise a user who may deploy one service could read the secrets of another.
"""

from collections.abc import Mapping
from typing import Final

from kvfleet.deploy.releases import Deployment, DeploymentStatus, Release, Stage, find_release, release_key
from kvstore.client import AsyncClient

Peers = Mapping[str, Deployment | None]
"""The other services of an application, each with its part of the same deployment (None until that starts)."""

_FAILED_STATUSES: Final = (DeploymentStatus.ROLLBACK, DeploymentStatus.FAILED)
_PEER_FAILURE_PREFIX: Final = "service "


async def is_member(client: AsyncClient, key: str, release: Release) -> bool:
    """Whether `release`, which is stored under `key`, belongs to the application that it names. It does if the release
    of the application's first service lists it as a member. Always True for a standalone service, and for the first
    service itself.
    """
    name, _, number = key.rpartition("/")
    if release.owner(name) == name:
        return True
    owner_release = await find_release(client, release_key(release.app, release.members.get(release.app, 0)))
    return owner_release is not None and str(owner_release.members.get(name)) == number


def first_peer_failure(peers: Peers) -> tuple[str, tuple[str, ...]] | None:
    """If the deployment of another service of the application (one of `peers`) has failed, return its reason and its
    last log lines; otherwise None. One failed service fails the whole application.
    """
    failed = {name: peer for name, peer in peers.items() if peer is not None and peer.status in _FAILED_STATUSES}
    if not failed:
        return None

    # Prefer the service that caused the failure to those that only failed with it.
    name = min(failed, key=lambda name: (failed[name].reason.startswith(_PEER_FAILURE_PREFIX), name))
    reason = failed[name].reason
    if not reason.startswith(_PEER_FAILURE_PREFIX):
        reason = f"{_PEER_FAILURE_PREFIX}{name}: {reason}"
    return reason, failed[name].log


def may_start(name: str, release: Release, peers: Peers) -> bool:
    """Whether a prepared service of an application may start its instances. The first service waits until all the
    others are prepared, and the others wait until the first has started.
    """
    if (owner := release.owner(name)) == name:
        return all(peer is not None and peer.stage is not Stage.WORKING for peer in peers.values())
    owner_deployment = peers.get(owner)
    return owner_deployment is not None and owner_deployment.status is not DeploymentStatus.PENDING


def all_peers_complete(peers: Peers) -> bool:
    """Whether all other services of the application have completed their rollout. Until then, no service's deployment
    succeeds.
    """
    return all(
        peer is not None and (peer.stage is Stage.COMPLETE or peer.status is DeploymentStatus.SUCCESS)
        for peer in peers.values()
    )

"""Releases of a service in a Kubernetes namespace: apply, wait, roll back, remove.

Each release is recorded in an immutable ConfigMap NAME-release-N, with its outcome in an annotation. Creating that
ConfigMap claims the release number. So if two deployments run concurrently, one of them fails before it has changed
anything. The key-value store is not involved.
"""

import base64
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

import msgspec

from kvfleet import limits
from kvfleet.deploy.configuration import masked
from kvfleet.deploy.releases import DeploymentStatus
from kvfleet.kubernetes import manifest
from kvfleet.kubernetes.kubectl import Kubectl, KubectlFailed
from kvfleet.kubernetes.manifest import TEMPLATE_LABEL, Object, Workload, service_labels
from kvfleet.registry.rows import validate_service_name
from kvstore.errors import BadRequest, NotFound

_RELEASE_LABEL: Final = "kv/release"
_STATUS_ANNOTATION: Final = "kv/status"
_REASON_ANNOTATION: Final = "kv/reason"
_CONFIG_MAP_DATA_KEY: Final = "release.json"
# The kinds have their API groups, so that custom resources of the same kind do not match.
_MANAGED_KINDS: Final = (
    "deployments.apps,services,configmaps,secrets,horizontalpodautoscalers.autoscaling,"
    "ingresses.networking.k8s.io,networkpolicies.networking.k8s.io"
)
_POLL_S: Final = 2


class Release(NamedTuple):
    """A release as it is recorded in its ConfigMap. `reason`: why it failed, if it did. `log`: the last output of a
    crashed release with secrets, which is never recorded.
    """

    number: int
    workload: Workload
    status: DeploymentStatus
    reason: str = ""
    log: tuple[str, ...] = ()


class Releases:
    """The releases of the service `name`. Every method may raise KubectlFailed."""

    def __init__(self, kubectl: Kubectl, name: str) -> None:
        self._kubectl = kubectl
        self._name = validate_service_name(name)
        self._selector = "--selector=" + ",".join(f"{key}={value}" for key, value in service_labels(name).items())

    def history(self) -> list[Release]:
        """The releases that are kept, oldest first."""
        records = self._kubectl.get("configmaps", f"{self._selector},{_RELEASE_LABEL}")
        return sorted(map(_parse_release, records), key=lambda release: release.number)

    def deploy(self, workload: Workload, secrets: Mapping[str, str] | None) -> Release:
        """Apply `workload` as a new release. If `secrets` is None, the secrets of the previous release are kept. Raises
        BadRequest.
        """
        history = self._history_with_current_status()
        secret = None
        if secrets:
            secret = manifest.render_secret(self._name, secrets)
            workload = msgspec.structs.replace(workload, secret=secret["metadata"]["name"])
        elif secrets is None:
            workload = msgspec.structs.replace(workload, secret=_kept_secret(history))
        return self._apply_new_release(history, workload, secret)

    def kept_secrets(self) -> set[str]:
        """The names of the secret variables that a release keeps if it is given none."""
        return set(self._secret_variables(_kept_secret(self._history_with_current_status())))

    def rollback(self, number: int | None) -> Release:
        """Apply the release `number` again, as a new release. If `number` is None, choose the last successful release
        that differs from the one that serves or is being deployed. Raises NotFound.
        """
        history = self._history_with_current_status()
        if number is None:
            earlier = _default_rollback_target(history)
        else:
            earlier = next((release for release in history if release.number == number), None)

        if earlier is None:
            raise NotFound(f"{self._name!r} has no {'earlier complete release' if number is None else 'such release'}")
        return self._apply_new_release(history, earlier.workload, secret=None)

    def wait(self, release: Release) -> Release:
        """Wait for the rollout, and return `release` with its outcome. If the rollout fails, roll back to the last
        successful release and wait for that too. If no release has ever succeeded, remove the failed release's pods.
        """
        reason = self._await_rollout(release.workload)
        history = self.history()
        if history and history[-1].number != release.number:
            return self._record_outcome(release, f"superseded by release {history[-1].number}")

        if not reason:
            return self._record_outcome(release, reason="")

        release = release._replace(log=self._crash_output(release.workload))  # while its pods exist
        good = _last_successful_release(history)
        if good is None:
            self._prune_objects(keep=[])
        else:
            self._apply(manifest.render_objects(self._name, good.workload))
            if problem := self._await_rollout(good.workload):
                reason += f"; release {good.number} was applied again and is not ready either: {problem}"
        return self._record_outcome(release, reason)

    def remove(self, *, wait: bool) -> None:
        """Delete every object of the service; with `wait`, wait until its pods have ended. Raises NotFound."""
        if not self._kubectl.get(_MANAGED_KINDS, self._selector):
            raise NotFound(f"{self._name!r} is not deployed in this namespace")
        timeout_s = limits.FLEET_STOP_S_MAX if wait else limits.FLEET_KUBECTL_S_MAX
        self._kubectl.run(
            "delete",
            _MANAGED_KINDS,
            self._selector,
            "--cascade=foreground",
            f"--wait={str(wait).lower()}",
            timeout_s=timeout_s,
        )

    def _secret_variables(self, name: str) -> dict[str, str]:
        """The variables in the Secret `name`, if there is one."""
        secrets = self._kubectl.get("secrets", name) if name else []
        return {
            variable: base64.b64decode(value).decode(errors="replace")
            for secret in secrets
            for variable, value in secret.get("data", {}).items()
        }

    def _crash_output(self, workload: Workload) -> tuple[str, ...]:
        """The last lines of a crashed container of a workload with secrets, if the caller may read its log."""
        for pod in self._pods(workload) if workload.secret else ():
            for container in _container_statuses(pod):
                if container["restartCount"]:
                    options = (f"--container={container['name']}", f"--tail={limits.FLEET_ERROR_LOG_LINES}")
                    with suppress(KubectlFailed):
                        text = self._kubectl.run("logs", pod["metadata"]["name"], "--previous", *options)
                        return tuple(masked(text, self._secret_variables(workload.secret).values()).splitlines())
                    return ()
        return ()

    def _history_with_current_status(self) -> list[Release]:
        """The release history. If the newest release has finished rolling out while no command was waiting for it, it
        is first marked as complete.
        """
        history = self.history()
        if history and history[-1].status is DeploymentStatus.IN_PROGRESS and self._is_rolled_out(history[-1].workload):
            history[-1] = self._record_outcome(history[-1], reason="")
        return history

    def _apply_new_release(self, history: Sequence[Release], workload: Workload, secret: Object | None) -> Release:
        objects = manifest.render_objects(self._name, workload)
        if secret is not None:
            objects.insert(0, secret)

        for existing in self._kubectl.get(objects=objects):
            has_our_labels = service_labels(self._name).items() <= existing["metadata"].get("labels", {}).items()
            if not has_our_labels:
                kind, name = _kind_and_name(existing)
                raise BadRequest(
                    f"{kind} {name!r} exists and was not made by 'kv deploy'; remove it, or rename the service"
                )
        self._kubectl.apply(objects, dry_run=True)  # so that nothing is applied if anything would be refused

        number = history[-1].number + 1 if history else 1
        release = Release(number, workload, DeploymentStatus.IN_PROGRESS)
        self._kubectl.run("create", objects=[self._release_config_map(release)])
        self._apply(objects)
        return release

    def _apply(self, objects: Sequence[Object]) -> None:
        spec_by_kind = {document["kind"]: document["spec"] for document in objects if "spec" in document}
        if (autoscaler := spec_by_kind.get("HorizontalPodAutoscaler")) is not None:
            # Without a number, a Deployment that had a fixed one would fall to a single replica.
            current_replicas = [
                deployment["spec"]["replicas"] for deployment in self._kubectl.get("deployments.apps", self._name)
            ]
            spec_by_kind["Deployment"]["replicas"] = max([autoscaler["minReplicas"], *current_replicas])
        self._kubectl.apply(objects)
        self._prune_objects(keep=objects)

    def _prune_objects(self, keep: Sequence[Object]) -> None:
        """Delete the service's objects, except those in `keep` and those needed to roll back to a recent release."""
        existing = self._kubectl.get(_MANAGED_KINDS, self._selector)
        history = self.history()  # read second: a concurrent deployment writes its record before its objects

        kept_releases = history[-limits.FLEET_DEPLOYMENTS_KEPT :]
        if (good := _last_successful_release(history)) is not None:
            kept_releases.append(good)

        needed = set(map(_kind_and_name, keep))
        for release in kept_releases:
            own = [self._release_config_map(release), *manifest.render_objects(self._name, release.workload)]
            needed |= {_kind_and_name(document) for document in own if document.get("immutable")}
            needed.add(("Secret", release.workload.secret))

        unused = [document for document in existing if _kind_and_name(document) not in needed]
        if unused:
            self._kubectl.run("delete", "--ignore-not-found", "--wait=false", objects=unused)

    def _await_rollout(self, workload: Workload) -> str:
        """Wait for the rollout. Returns "" once it is complete, or the reason why it failed. It fails if no additional
        pod becomes ready within the deadline, not counting the wait for `min_ready_s`.
        """
        strategy = workload.spec.strategy
        deadline_s = strategy.deadline_s
        most_ready = 0
        deadline = time.monotonic() + deadline_s

        while not self._is_rolled_out(workload):
            pods = self._pods(workload)
            ready_count = sum(map(_is_pod_ready, pods))
            if ready_count > most_ready:
                most_ready = ready_count
                deadline = time.monotonic() + strategy.min_ready_s + deadline_s

            reports = [report for pod in pods for report in _pod_problems(pod, has_secrets=bool(workload.secret))]
            restarts, problem = max(reports, default=(0, ""))  # the one with the most restarts
            if restarts >= limits.FLEET_CRASHES_MAX:
                return f"a pod has crashed {restarts} times: {problem}"
            if time.monotonic() > deadline:
                return f"not ready within {deadline_s:g} s" + (f": {problem}" if problem else "")
            time.sleep(_POLL_S / 4)  # 'rollout status' may fail at once
        return ""

    def _is_rolled_out(self, workload: Workload) -> bool:
        """Whether the Deployment runs `workload` and its rollout is complete. Waits up to `_POLL_S`."""
        with suppress(KubectlFailed):
            self._kubectl.run("rollout", "status", f"deployment/{self._name}", f"--timeout={_POLL_S}s")
            applied = self._kubectl.get("deployments.apps", self._name)
            return _template_digest(applied) == _template_digest(manifest.render_objects(self._name, workload))
        return False

    def _pods(self, workload: Workload) -> Sequence[Object]:
        """The pods of `workload`; empty if kubectl cannot list them."""
        template = _template_digest(manifest.render_objects(self._name, workload))
        with suppress(KubectlFailed):
            return self._kubectl.get("pods", f"{self._selector},{TEMPLATE_LABEL}={template}")
        return ()

    def _record_outcome(self, release: Release, reason: str) -> Release:
        """Record the release as failed for `reason`, or as successful if `reason` is empty."""
        status = DeploymentStatus.FAILED if reason else DeploymentStatus.SUCCESS
        record = self._release_config_map(release)["metadata"]["name"]
        self._kubectl.run(
            "annotate",
            "--overwrite",
            "configmap",
            record,
            f"{_STATUS_ANNOTATION}={status}",
            f"{_REASON_ANNOTATION}={reason}",
        )
        return release._replace(status=status, reason=reason)

    def _release_config_map(self, release: Release) -> Object:
        labels = service_labels(self._name) | {_RELEASE_LABEL: str(release.number)}
        return {
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": {"name": f"{self._name}-release-{release.number}", "labels": labels},
            "immutable": True,
            "data": {_CONFIG_MAP_DATA_KEY: msgspec.json.encode(release.workload).decode()},
        }


def _parse_release(record: Object) -> Release:
    metadata = record["metadata"]
    annotations = metadata.get("annotations", {})
    try:
        return Release(
            int(metadata["labels"][_RELEASE_LABEL]),
            msgspec.json.decode(record["data"][_CONFIG_MAP_DATA_KEY], type=Workload),
            DeploymentStatus(annotations.get(_STATUS_ANNOTATION, DeploymentStatus.IN_PROGRESS)),
            annotations.get(_REASON_ANNOTATION, ""),
        )
    except (KeyError, ValueError) as error:
        raise BadRequest(f"ConfigMap {metadata['name']!r} is not a release of this version of kv: {error}") from None


def _kept_secret(history: Sequence[Release]) -> str:
    """The name of the Secret of the last successful release, or else of the newest; "" if there is none."""
    return (_last_successful_release(history) or history[-1]).workload.secret if history else ""


def _last_successful_release(history: Sequence[Release]) -> Release | None:
    return next((release for release in reversed(history) if release.status is DeploymentStatus.SUCCESS), None)


def _default_rollback_target(history: Sequence[Release]) -> Release | None:
    """The last successful release that differs from the one that serves or is being deployed."""
    usable = [
        release for release in history if release.status in (DeploymentStatus.SUCCESS, DeploymentStatus.IN_PROGRESS)
    ]
    if not usable:
        return None

    current = usable[-1]
    target = _last_successful_release([release for release in usable if release.workload != current.workload])
    newest_has_failed = current is not history[-1]
    if target is None and newest_has_failed:
        return _last_successful_release(usable)  # this undoes only the failed release
    return target


def _kind_and_name(document: Object) -> tuple[str, str]:
    return document["kind"], document["metadata"]["name"]


def _template_digest(objects: Sequence[Object]) -> str | None:
    """Find the Deployment among `objects`, and return the digest of its pod template."""
    for document in objects:
        if document["kind"] == "Deployment":
            labels: dict[str, str] = document["spec"]["template"]["metadata"]["labels"]
            return labels.get(TEMPLATE_LABEL)
    return None


def _is_pod_ready(pod: Object) -> bool:
    conditions = pod.get("status", {}).get("conditions", ())
    return any((condition["type"], condition["status"]) == ("Ready", "True") for condition in conditions)


def _container_statuses(pod: Object) -> list[Object]:
    status = pod.get("status", {})
    return [*status.get("initContainerStatuses", ()), *status.get("containerStatuses", ())]


def _pod_problems(pod: Object, *, has_secrets: bool) -> Iterator[tuple[int, str]]:
    """The restart counts and problems that Kubernetes reports for a pod that is not ready."""
    status = pod.get("status", {})
    name = pod["metadata"]["name"]
    for container in _container_statuses(pod):
        waiting = container.get("state", {}).get("waiting")
        if waiting and waiting.get("reason") != "PodInitializing":
            last = container.get("lastState", {}).get("terminated", {})
            detail = last.get("message") or waiting.get("message", "")
            if has_secrets and last:  # the container may have written that message
                detail = f"{last.get('reason', 'Error')}, exit code {last.get('exitCode')}"
            yield container["restartCount"], f"{name}: {waiting.get('reason')}: {detail}".strip(": \n")

    for condition in status.get("conditions", ()):
        if condition["type"] == "PodScheduled" and condition["status"] == "False":
            yield 0, f"{name}: {condition.get('message', 'not scheduled')}"

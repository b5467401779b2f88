"""Renders the Kubernetes objects for a service spec. Nothing here talks to a cluster.

Settings and secrets are immutable objects whose names end in a hash of their content. Changing either therefore changes
the pod template, which makes Kubernetes roll out new pods. An earlier release still refers to its own settings and
secrets.
"""

import base64
import hashlib
import math
import re
from collections.abc import Mapping, Sequence
from typing import Any, Final

import msgspec

from kvfleet.deploy.releases import ServiceSpec, validate_spec
from kvfleet.deploy.scaling import ScalingPolicy
from kvfleet.registry.checks import probe_for
from kvfleet.registry.rows import Check, ServiceInstance, parse_routes
from kvstore.errors import BadRequest

Object = dict[str, Any]

NAME_LABEL: Final = "app.kubernetes.io/name"
MANAGER_LABEL: Final = "app.kubernetes.io/managed-by"
MANAGER_NAME: Final = "kv"
TEMPLATE_LABEL: Final = "kv/template"

_DEFAULT_PORT: Final = 8080
_SERVICE_PORT: Final = 80
_DEFAULT_USER_ID: Final = 65532  # "nonroot" of common base images
_ENDPOINT_REMOVAL_WAIT_S: Final = 5  # a terminating pod receives requests until every proxy has learned of it
_SCALING_PERIOD_S: Final = 30
_VENV: Final = "/opt/venv"
_REQUIREMENTS_DIR: Final = "/etc/kv"
_INSTALL_SCRIPT: Final = (
    f"python -m venv {_VENV} && "
    f"{_VENV}/bin/pip install --require-hashes --no-deps --no-cache-dir -r {_REQUIREMENTS_DIR}/requirements.txt"
)
# Runs the text command $1. The kernel drops a signal to process 1 that has no handler, and a shell passes none on. So
# this does what a host does: SIGTERM goes to the command's shell, and then to the processes that it leaves behind.
_INIT_SCRIPT: Final = """[ $$ = 1 ] || exec /bin/sh -c "$1"
trap stopping=1 TERM
/bin/sh -c "$1" & main=$!
[ "$stopping" ] || wait $main; status=$?
[ "$stopping" ] || exit $status
kill $main; wait $main; kill -TERM -1 2>/dev/null
while kill -0 -1 2>/dev/null; do sleep 1; done"""
_CONTAINER_SECURITY_CONTEXT: Final = {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}}

_SUPPORTED_FIELDS: Final = frozenset(
    {"command", "image", "package", "python", "env", "port", "health", "check"}
    | {"replicas", "strategy", "memory_mib", "stop_s", "drain_s", "labels", "single"}
)
_SUPPORTED_STRATEGY_FIELDS: Final = frozenset(
    {"strategy_type", "max_surge", "max_unavailable", "min_ready_s", "deadline_s"}
)
# Fields without an equivalent that neither protect nor change data. Any other is refused, so also one added later.
_HARMLESS_FIELDS: Final = frozenset(
    {"log_mib", "log_files", "open_files", "ports", "tags", "weight", "metadata", "check.ttl_s"}
    | {"balance", "errors_max", "timeout_s", "strategy.share", "strategy.watch_s"}
    | {"scaling", "scaling.response_time_threshold_ms", "callers", "callers_dry_run"}  # in a dry run, or a threshold
    | {"user", "route"}  # the pods get less: an unprivileged user, and no Ingress
)


class Workload(msgspec.Struct, frozen=True, omit_defaults=True):
    """The content of a Kubernetes release. `requirements`: the locked versions of the package, for the Python version
    `python`; both are unused if the spec has an image. `secret`: the name of the Secret that holds additional
    environment variables.
    """

    spec: ServiceSpec
    python: str
    requirements: str = ""
    secret: str = ""

    @property
    def version(self) -> str:
        """The image or the package, for display."""
        return self.spec.image or self.spec.package or "command"


def service_labels(name: str) -> dict[str, str]:
    """The Kubernetes labels that are put on every object of the service `name`."""
    return {NAME_LABEL: name, MANAGER_LABEL: MANAGER_NAME}


def render_secret(name: str, variables: Mapping[str, str]) -> Object:
    """Render the Kubernetes Secret that holds these environment variables for the service `name`."""
    data = {key: base64.b64encode(value.encode()).decode() for key, value in variables.items()}
    return _render_immutable_object("Secret", name, "secrets", data)


def render_objects(name: str, workload: Workload) -> list[Object]:
    """Render all Kubernetes objects of a service except its Secret, in the order in which to apply them. Raises
    BadRequest.
    """
    spec = workload.spec
    _validate_workload(name, workload)

    settings = _render_immutable_object("ConfigMap", name, "settings", spec.env) if spec.env else None
    requirements = None
    if workload.requirements and not spec.image:
        requirements = _render_immutable_object(
            "ConfigMap", name, "requirements", {"requirements.txt": workload.requirements}
        )
    objects = [config_map for config_map in (settings, requirements) if config_map is not None]

    objects.append(_render_deployment(name, spec, _render_pod_spec(name, workload, settings, requirements)))
    if spec.wanted_check is not None:
        port = {"name": "http", "port": _SERVICE_PORT, "targetPort": "http"}
        objects.append(_render_object("v1", "Service", name, {"selector": service_labels(name), "ports": [port]}))
    if (callers := _enforced_callers(spec)) is not None:
        objects.append(_render_network_policy(name, callers))  # and no Ingress, which would let everyone in
    elif spec.route:
        objects.append(_render_ingress(name, spec.route))
    if (policy := _active_scaling_policy(spec)) is not None:
        objects.append(_render_autoscaler(name, spec, policy))
    return objects


def unmapped_fields(spec: ServiceSpec) -> list[str]:
    """The fields that are set in `spec`, but have no equivalent in the Kubernetes objects."""
    restricted = _enforced_callers(spec) is not None
    # These fields have an equivalent only under a condition.
    is_mapped = {
        "directory": spec.image,
        "build": spec.image,  # the image has been built
        "user": _user_id(spec),
        "callers": restricted,
        "route": not restricted,
        "scaling": _active_scaling_policy(spec) is not None,
    }

    set_fields = msgspec.to_builtins(spec)  # this omits the fields that have their default
    fields = [field for field in set_fields if field not in _SUPPORTED_FIELDS and not is_mapped.get(field)]
    fields += [
        f"strategy.{field}" for field in set_fields.get("strategy", ()) if field not in _SUPPORTED_STRATEGY_FIELDS
    ]
    if spec.strategy.has_trial:
        fields.append("strategy.strategy_type")
    if spec.check.ttl_s:
        fields.append("check.ttl_s")
    if (policy := _active_scaling_policy(spec)) is not None and policy.response_time_threshold_ms:
        fields.append("scaling.response_time_threshold_ms")
    return fields


def refuse_unsafe_fields(name: str, spec: ServiceSpec) -> None:
    """Raises BadRequest if one of the `unmapped_fields` protects or changes data."""
    if unsafe := [field for field in unmapped_fields(spec) if field not in _HARMLESS_FIELDS]:
        raise BadRequest(
            f"[service.{name}]: Kubernetes would run the service without {', '.join(map(repr, unsafe))}: "
            "arrange that in the cluster, and give a table without it with -f"
        )


def _validate_workload(name: str, workload: Workload) -> None:
    spec = workload.spec
    # A spec with an image needs no command. `validate_spec` demands one, so the image's name stands in.
    validate_spec(name, msgspec.structs.replace(spec, command=spec.command or spec.image))
    if spec.wanted_check is not None and not name[0].isalpha():
        raise BadRequest(f"{name!r} cannot be the name of a Service in Kubernetes: it must begin with a letter")
    if not spec.image and (local := re.search(r"\bfile:\S+", workload.requirements)):
        raise BadRequest(f"pods cannot install {local[0]!r}: publish the package to an index, or give an 'image'")


def _render_object(api_version: str, kind: str, name: str, spec: Object) -> Object:
    return {
        "apiVersion": api_version,
        "kind": kind,
        "metadata": {"name": name, "labels": service_labels(name)},
        "spec": spec,
    }


def _render_immutable_object(kind: str, name: str, purpose: str, data: Mapping[str, str]) -> Object:
    metadata = {"name": f"{name}-{purpose}-{_digest(data)}", "labels": service_labels(name)}
    return {"apiVersion": "v1", "kind": kind, "metadata": metadata, "immutable": True, "data": dict(data)}


def _digest(content: object) -> str:
    return hashlib.sha256(msgspec.json.encode(content, order="sorted")).hexdigest()[:12]


def _render_deployment(name: str, spec: ServiceSpec, pod: Object) -> Object:
    strategy = spec.strategy
    rolling = {"maxSurge": strategy.max_surge, "maxUnavailable": strategy.max_unavailable}
    min_ready_s = math.ceil(strategy.min_ready_s)
    deployment: Object = {}
    if _active_scaling_policy(spec) is None:  # otherwise the autoscaler sets the number
        deployment["replicas"] = spec.replicas
    deployment |= {
        "selector": {"matchLabels": service_labels(name)},
        "strategy": {"type": "Recreate"} if spec.one_at_a_time else {"type": "RollingUpdate", "rollingUpdate": rolling},
        "minReadySeconds": min_ready_s,
        # Kubernetes requires it to be greater than minReadySeconds.
        "progressDeadlineSeconds": max(math.ceil(strategy.deadline_s), min_ready_s + 1),
        "template": {"metadata": {"labels": service_labels(name) | {TEMPLATE_LABEL: _digest(pod)}}, "spec": pod},
    }
    return _render_object("apps/v1", "Deployment", name, deployment)


def _render_pod_spec(name: str, workload: Workload, settings: Object | None, requirements: Object | None) -> Object:
    """The pod spec. It conforms to the Pod Security Standard "restricted"."""
    spec = workload.spec
    sources = [{"configMapRef": {"name": settings["metadata"]["name"]}}] if settings else []
    if workload.secret:
        sources.append({"secretRef": {"name": workload.secret}})
    common: Object = {  # what the service's container and the installer's share
        "image": spec.image or f"python:{workload.python}-slim",
        "securityContext": _CONTAINER_SECURITY_CONTEXT,
    }
    if sources:
        common["envFrom"] = sources  # for the installer too, which finds its index there
    container = common | _render_container(name, spec, has_venv=requirements is not None)
    if not workload.secret:  # the last lines of a crash go into the pod's status, which more users read than its log
        container["terminationMessagePolicy"] = "FallbackToLogsOnError"

    pod: Object = {
        "containers": [container],
        "securityContext": {
            "runAsNonRoot": True,
            "runAsUser": _user_id(spec) or _DEFAULT_USER_ID,
            "seccompProfile": {"type": "RuntimeDefault"},
        },
        "automountServiceAccountToken": False,
        "enableServiceLinks": False,
        "terminationGracePeriodSeconds": math.ceil(spec.stop_s),
    }

    if spec.wanted_check is not None and spec.drain_s:
        delay_s = min(math.ceil(spec.drain_s), _ENDPOINT_REMOVAL_WAIT_S)
        container["lifecycle"] = {"preStop": {"sleep": {"seconds": delay_s}}}
        pod["terminationGracePeriodSeconds"] = math.ceil(spec.drain_s + spec.stop_s)
    if spec.labels:
        pod["nodeSelector"] = spec.labels
    if spec.single:
        # Recreate orders only rollouts: an evicted pod is replaced while it still runs. All nodes have the same
        # operating system, so this rule holds the new pod back until the old one is gone.
        rule = {"labelSelector": {"matchLabels": service_labels(name)}, "topologyKey": "kubernetes.io/os"}
        pod["affinity"] = {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [rule]}}

    if requirements is not None:
        venv = {"name": "venv", "mountPath": _VENV}
        mounts = [venv, {"name": "requirements", "mountPath": _REQUIREMENTS_DIR}]
        container["volumeMounts"] = [venv]
        pod["initContainers"] = [
            common | {"name": "install", "command": ["sh", "-c", _INSTALL_SCRIPT], "volumeMounts": mounts}
        ]
        pod["volumes"] = [
            {"name": "venv", "emptyDir": {}},
            {"name": "requirements", "configMap": {"name": requirements["metadata"]["name"]}},
        ]
    return pod


def _render_container(name: str, spec: ServiceSpec, *, has_venv: bool) -> Object:
    port = spec.port or _DEFAULT_PORT
    variables = {"PORT": str(port), "SERVICE_NAME": name, "PYTHONUNBUFFERED": "1"}
    container: Object = {"name": "service"}
    if not spec.image:
        variables["HOME"] = "/tmp"
        container["workingDir"] = "/tmp"
    elif spec.directory:
        container["workingDir"] = spec.directory
    if has_venv:
        variables |= {"PATH": f"{_VENV}/bin:/usr/local/bin:/usr/bin:/bin", "VIRTUAL_ENV": _VENV}
    container["env"] = [
        *({"name": key, "value": value} for key, value in variables.items() if key not in spec.env),
        {"name": "SERVICE_ID", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}},
    ]

    if spec.command:
        words = ("/bin/sh", "-c", _INIT_SCRIPT, "init", spec.command) if isinstance(spec.command, str) else spec.command
        # Kubernetes expands $(NAME) in commands, and turns $$ into $. Doubling such a $ prevents both.
        container["command"] = [re.sub(r"\$(?=[$(])", "$$", word) for word in words]

    memory = {"memory": f"{spec.memory_mib}Mi"} if spec.memory_mib else {}
    policy = _active_scaling_policy(spec)
    cpu = {} if policy is None else {"cpu": f"{math.ceil(policy.cpus * 1000)}m"}
    if memory:
        container["resources"] = {"requests": memory | cpu, "limits": memory}
    elif cpu:
        container["resources"] = {"requests": cpu}

    if (check := spec.wanted_check) is not None:
        container["ports"] = [{"name": "http", "containerPort": port}]
        if check.http or check.tcp:
            container["readinessProbe"] = _render_readiness_probe(name, spec, check)
    return container


def _render_readiness_probe(name: str, spec: ServiceSpec, check: Check) -> Object:
    # A made-up instance gives the same path, headers and timeout as an agent would use.
    example = ServiceInstance(
        id=name, service_name=name, host="", port=0, created_at_ms=0, metadata={"route": spec.route}, check=check
    )
    probe = probe_for(example)

    action: Object = {"tcpSocket": {"port": "http"}}
    if probe.path:
        request: Object = {"path": probe.path, "port": "http"}
        if probe.headers:
            request["httpHeaders"] = [{"name": header, "value": value} for header, value in probe.headers.items()]
        action = {"httpGet": request}
    return action | {
        "periodSeconds": math.ceil(check.interval_s),
        "timeoutSeconds": math.ceil(probe.timeout_s),
        "successThreshold": check.rise,
        "failureThreshold": check.fall,
    }


def _render_ingress(name: str, routes: str) -> Object:
    backend = {"service": {"name": name, "port": {"name": "http"}}}
    rules = []
    for host, path in parse_routes(routes):
        rule: Object = {"http": {"paths": [{"path": path or "/", "pathType": "Prefix", "backend": backend}]}}
        if host not in ("", "*"):
            rule["host"] = host
        rules.append(rule)
    return _render_object("networking.k8s.io/v1", "Ingress", name, {"rules": rules})


def _render_network_policy(name: str, callers: Sequence[str]) -> Object:
    peers = [{"podSelector": {"matchLabels": {NAME_LABEL: caller}}} for caller in callers]
    # A rule without peers would admit everyone; a policy without rules admits no one.
    policy = {
        "podSelector": {"matchLabels": service_labels(name)},
        "policyTypes": ["Ingress"],
        "ingress": [{"from": peers}] if peers else [],
    }
    return _render_object("networking.k8s.io/v1", "NetworkPolicy", name, policy)


def _render_autoscaler(name: str, spec: ServiceSpec, policy: ScalingPolicy) -> Object:
    def metric(resource: str, share: float) -> Object:
        target = {"type": "Utilization", "averageUtilization": _to_percent(share)}
        return {"type": "Resource", "resource": {"name": resource, "target": target}}

    def step(share: float) -> Object:
        """The largest change in one period: this share of the pods, or one pod if that is more."""
        by_share = {"type": "Percent", "value": _to_percent(share), "periodSeconds": _SCALING_PERIOD_S}
        one_pod = {"type": "Pods", "value": 1, "periodSeconds": _SCALING_PERIOD_S}
        return {"policies": [by_share, one_pod]}

    memory = [metric("memory", policy.memory_threshold)] if spec.memory_mib else []
    autoscaler = {
        "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": name},
        "minReplicas": policy.min_replicas,
        "maxReplicas": policy.max_replicas,
        "metrics": [metric("cpu", policy.cpu_threshold), *memory],
        "behavior": {"scaleUp": step(policy.scale_up_factor - 1), "scaleDown": step(1 - policy.scale_down_factor)},
    }
    return _render_object("autoscaling/v2", "HorizontalPodAutoscaler", name, autoscaler)


def _to_percent(share: float) -> int:
    return max(round(share * 100), 1)


def _active_scaling_policy(spec: ServiceSpec) -> ScalingPolicy | None:
    """The scaling policy if it is in effect; None if it is missing, has no range or is a dry run."""
    policy = spec.scaling
    return policy if policy is not None and policy.max_replicas and not policy.dry_run else None


def _enforced_callers(spec: ServiceSpec) -> tuple[str, ...] | None:
    """The allowed callers; None if requests from anyone are accepted."""
    return None if spec.callers_dry_run else spec.callers


def _user_id(spec: ServiceSpec) -> int:
    """The numeric user id in `spec.user`. Returns 0 if `spec.user` is a user name, because a name can be resolved only
    inside the image.
    """
    return int(spec.user) if spec.user.isascii() and spec.user.isdecimal() else 0

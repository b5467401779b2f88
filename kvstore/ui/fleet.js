// Services and schedules, read from the rows that the agents keep in the store (kvfleet: rows, releases, schedules).
// A row omits the fields that have their default value.
import { mayReadUnder } from "./access.js";
import { shown, textOf } from "./bytes.js";
import { countOf, get, scan } from "./kv.js";

const SEVERITY = { bad: 0, open: 1, good: 2, "": 3 };
const RUN_STATES = {
  done: ["good", "succeeded"],
  running: ["good", "running"],
  due: ["open", "due"],
  failed: ["bad", "failed"],
  lost: ["bad", "lost"],
};
const SCALING_DEFAULTS = { cpus: 1, cpu_threshold: 0.8, memory_threshold: 0.8, response_time_threshold_ms: 0 };

const rounded = (number) => Math.round(100 * number) / 100;

export const serviceLink = (service) => `#/services?name=${encodeURIComponent(service.name)}`;

// Whether there is a host, a service or a schedule. It sends no request that would be refused and audited, so it asks
// table by table: deployers may not read all of fleet/.
export async function usesServices() {
  for (const prefix of ["fleet/up/", "fleet/at/", "fleet/service/", "fleet/schedule/"]) {
    if (mayReadUnder(prefix) && (await countOf(prefix, { level: "one" })) > 0) return true;
  }
  return false;
}

// The JSON objects below fleet/TABLE/, by the rest of their key.
async function loadTable(table) {
  const prefix = `fleet/${table}/`;
  const rows = new Map();
  for (const { key, value } of await scan(prefix)) {
    try {
      rows.set(shown(key.slice(prefix.length)), JSON.parse(textOf(value)) ?? {});
    } catch {
      // Not written by an agent.
    }
  }
  return rows;
}

// Services and schedules in one list, failures first. Each has {name, kind, state, problem, hosts, sinceMs}, where `kind`
// is "bad", "open", "good" or "". A schedule also has `cron`; a service has `load` and what `describeService` returns.
export async function loadServices() {
  const tables = ["up", "at", "status", "service", "rollout", "schedule", "scheduled"];
  const [hosts, registered, statuses, deployed, rollouts, schedules, runs] = await Promise.all(tables.map(loadTable));
  const loads = await describeLoads(deployed, rollouts, [...statuses].filter(([host]) => hosts.has(host)).map(([, status]) => status));
  const instances = Map.groupBy(listInstances(hosts, registered, statuses), (instance) => instance.service);
  const served = [...hosts.values()].some((host) => host.roles.events);
  const entries = [
    ...[...new Set([...instances.keys(), ...deployed.keys()])].map((name) => ({
      ...describeService(name, instances.get(name) ?? [], deployed.get(name), rollouts.get(name)),
      load: loads.get(name) ?? "",
    })),
    ...[...schedules].map(([name, schedule]) => describeSchedule(name, schedule, runs.get(name), served)),
  ];
  return entries.sort((one, other) => SEVERITY[one.kind] - SEVERITY[other.kind] || one.name.localeCompare(other.name));
}

// Registered instances, joined with the deployed tasks. A task that is starting or crashing may not be registered.
function listInstances(hosts, registered, statuses) {
  const instances = [];
  for (const host of new Set([...registered.keys(), ...statuses.keys()])) {
    const tasks = new Map(Object.entries(statuses.get(host)?.tasks ?? {}));
    const rows = new Map((registered.get(host)?.instances ?? []).map((row) => [row.id, row]));
    for (const id of new Set([...rows.keys(), ...(hosts.has(host) ? tasks.keys() : [])])) {
      const [row, task] = [rows.get(id), tasks.get(id)];
      const [kind, state, problem] = instanceState(row, task, hosts.has(host));
      instances.push({
        id,
        host,
        kind,
        state,
        problem,
        service: String((row ?? task).service_name),
        address: row?.port ? `${row.host.includes(":") ? `[${row.host}]` : row.host}:${row.port}` : "",
        tags: row?.tags ?? [],
        sinceMs: row?.health_status?.since_ms ?? 0,
        release: task?.release ?? null,
        restarts: task ? (task.restarts ?? 0) : null,
      });
    }
  }
  return instances.sort((one, other) => SEVERITY[one.kind] - SEVERITY[other.kind]);
}

// [kind, state, problem]
function instanceState(row, task, connected) {
  const health = row?.health_status ?? {};
  if (row?.maintenance) return ["open", "maintenance", row.maintenance];
  if (!connected) return ["bad", "agent down", "the agent of its host is not connected"];
  if (task?.failed || task?.crashes > (task?.ready ? 1 : 0)) return ["bad", "crashing", task.last_exit || task.problem || ""];
  if (health.status === "unhealthy") return ["bad", "unhealthy", health.error_message ?? ""];
  if (row ? health.status === "healthy" : task.ready) return ["good", "healthy", ""];
  return ["open", "starting", task?.problem ?? ""];
}

function describeService(name, instances, deployed, rollout) {
  const deployments = (rollout?.deployments ?? []).toReversed();
  const [latest] = deployments;
  const current = deployments.find((each) => each.release === rollout.good) ?? latest;
  const healthy = instances.filter((instance) => instance.kind === "good").length;
  const wanted = deployed ? wantedInstances(latest?.status === "failed" ? servingRow(deployed, rollout) : deployed, rollout) : instances.length;
  const [kind, state, problem] = serviceState(instances, healthy, wanted, latest, rollout?.traffic);
  const counted = instances.filter((instance) => instance.restarts !== null);
  return {
    name,
    kind,
    state,
    problem,
    instances,
    healthy,
    wanted,
    deployments,
    current,
    restarts: counted.length ? counted.reduce((sum, instance) => sum + instance.restarts, 0) : null,
    hosts: [...new Set(instances.map((instance) => instance.host))].sort(),
    sinceMs: Math.max(latest?.updated_at_ms ?? 0, ...instances.map((instance) => instance.sinceMs)),
  };
}

// The number and range of a new release apply once it is complete.
function servingRow(service, rollout) {
  if (!service.held || !rollout?.good || rollout.good === service.release) return service;
  const [least, most] = service.held_range ?? [0, 0];
  return { ...service, replicas: service.held, min_replicas: least, max_replicas: most };
}

// With `max_replicas` the controller chooses the number.
function wantedInstances(service, rollout) {
  if (service.stopped) return 0;
  if (!service.max_replicas) return service.replicas;
  return Math.max(service.min_replicas ?? 0, Math.min(rollout?.scaled?.replicas ?? service.replicas, service.max_replicas));
}

// [kind, state, problem]. `instances` are sorted, the worst first.
function serviceState(instances, healthy, wanted, latest, traffic) {
  const [worst] = instances;
  const problem = worst && worst.kind !== "good" ? `${worst.id} on ${worst.host}: ${worst.problem || worst.state}` : "";
  const failure = latest && `Release ${latest.release} failed${latest.reason ? `: ${latest.reason}` : ""}`;
  if (latest?.status === "rollback") return ["bad", "rolling back", failure];
  if (latest?.status === "in_progress" && traffic?.phase === "watching") {
    return ["open", traffic.share === 1 ? "blue-green" : "canary", describeWatch(traffic)];
  }
  if (latest?.status === "pending" || latest?.status === "in_progress") return ["open", "deploying", latest.reason || problem];
  if (worst?.kind === "bad") return ["bad", worst.state, problem];
  if (latest?.status === "failed") return [healthy < wanted ? "bad" : "open", "deploy failed", failure];
  if (worst?.kind === "open") return ["open", worst.state, problem];
  if (healthy < wanted) return ["bad", healthy ? "degraded" : "down", "Too few instances are running"];
  return wanted ? ["good", "healthy", ""] : ["", "stopped", ""];
}

// As `kv deploy status` has it: "Release 8 gets 10 % for 180 s more".
function describeWatch({ candidate, share, since_ms: since = 0, watch_ms: length = 0, paused_ms: paused = 0, silent_since_ms: silent = 0 }) {
  const left = Math.max(0, since + length + paused - (silent || Date.now())) / 1000;
  const pause = silent ? ", paused while the agent of a HAProxy host is silent" : "";
  return `Release ${candidate} gets ${rounded(100 * share)} % for ${Math.round(left)} s more${pause}`;
}

// For each scaled service its range, and the figure that is highest against its threshold: "(2-10) cpu 0.91 of 0.8".
async function describeLoads(deployed, rollouts, statuses) {
  const described = new Map();
  for (const [name, row] of deployed) {
    const rollout = rollouts.get(name);
    const service = servingRow(row, rollout);
    if (!service.max_replicas || service.stopped) continue;
    const spec = await loadSpec(name, rollout?.good || service.release);
    const figure = spec ? highestFigure(spec, statuses.flatMap((status) => status.load?.[name] ?? [])) : "";
    const dryRun = spec?.scaling?.dry_run ? ", dry run" : "";
    const would = rollout?.scaled?.would ? `, would be ${rollout.scaled.would}` : "";
    described.set(name, `(${service.min_replicas ?? 0}-${service.max_replicas}${dryRun}${would}) ${figure}`.trim());
  }
  return described;
}

// Null if the release is missing or damaged.
async function loadSpec(name, release) {
  try {
    return JSON.parse(textOf((await get(`fleet/release/${name}/${release}`, { level: "one" })).value)).spec;
  } catch {
    return null;
  }
}

// As `aggregate_metrics` in kvfleet.deploy.scaling.
function highestFigure({ scaling, memory_mib: memoryMib }, loads) {
  const policy = { ...SCALING_DEFAULTS, ...scaling };
  const mean = (field, weight) => {
    const known = loads.filter((load) => field in load || weight === "instances");
    const sum = (value) => known.reduce((total, load) => total + (load[weight] ?? 0) * value(load), 0);
    return sum((load) => load[field] ?? 0) / sum(() => 1);
  };
  const [highest] = [
    ["cpu", mean("cpus", "instances") / policy.cpus, policy.cpu_threshold],
    ["memory", mean("memory_mib", "instances") / memoryMib, policy.memory_threshold],
    ["response_ms", mean("response_ms", "requests_per_s"), policy.response_time_threshold_ms],
  ]
    .filter(([, value, threshold]) => Number.isFinite(value / threshold))
    .sort((one, other) => other[1] / other[2] - one[1] / one[2]);
  return highest ? `${highest[0]} ${rounded(highest[1])} of ${highest[2]}` : "";
}

// [kind, state, problem]
function scheduleState(run, served) {
  if (!served) return ["bad", "no agent", "No agent runs schedules. Start one with 'events = true'."];
  if (!run) return ["", "not run yet", ""];
  const [kind, state] = RUN_STATES[run.state ?? "due"] ?? ["open", run.state];
  return [kind, state, kind === "good" ? "" : (run.reason ?? "")];
}

function describeSchedule(name, schedule, run, served) {
  const [kind, state, problem] = scheduleState(run, served);
  return {
    name,
    kind,
    state,
    problem,
    cron: String(schedule.cron),
    timezone: schedule.timezone ?? "UTC",
    hosts: run?.host ? [run.host] : [],
    sinceMs: run?.changed_at_ms || run?.due_ms || 0,
  };
}

// Live charts of the metrics of one node.
import { Chart } from "../charts.js";
import { el, update } from "../dom.js";
import { bytes, rate, seconds } from "../format.js";
import { follow, live } from "../live.js";
import { perSecond, quantile } from "../metrics.js";
import { loadNotice } from "../notice.js";

const SECONDS = "kv_http_request_seconds";
const OUTCOMES = "kv_requests_total";
const LATENCIES = [SECONDS, "kv_redis_wait_seconds", "kv_etcd_request_seconds"];
const ETCD_KEY_METHODS = ["Range", "Put", "DeleteRange", "Txn"];
const ofLevel = (level) => (labels) => labels.level === level;
const aboutKeys = (labels) => Boolean(labels.level) || ETCD_KEY_METHODS.includes(labels.method);
const requests = (label, value) => (before, now) =>
  perSecond(before, now, OUTCOMES, (labels) => labels.kind !== "other" && labels[label] === value);

// A chart is its title, description, number format and series: [label, colour, (before, now) => number or null].
export const REQUESTS = [
  "Requests",
  "Key requests per second on this node",
  rate,
  [
    ["reads", "--c1", requests("kind", "read")],
    ["writes", "--c2", requests("kind", "write")],
    ["failed", "--c4", requests("outcome", "failed")],
  ],
];

export const LATENCY = [
  "Latency",
  "Key requests, measured in this node",
  seconds,
  [
    ["p50", "--c1", (before, now) => quantile(before, now, LATENCIES, 0.5, aboutKeys)],
    ["p99", "--c3", (before, now) => quantile(before, now, LATENCIES, 0.99, aboutKeys)],
  ],
];

const CHARTS = [
  [
    "Requests by protocol",
    "Key requests per second",
    rate,
    [
      ["HTTP", "--c1", requests("protocol", "http")],
      ["Redis", "--c2", requests("protocol", "redis")],
      ["etcd", "--c3", requests("protocol", "etcd")],
    ],
  ],
  [
    "Requests by level",
    "HTTP key requests per second",
    rate,
    [
      ["one", "--c1", (before, now) => perSecond(before, now, "kv_request_seconds_count", ofLevel("one"))],
      ["quorum", "--c2", (before, now) => perSecond(before, now, "kv_request_seconds_count", ofLevel("quorum"))],
      ["all", "--c3", (before, now) => perSecond(before, now, "kv_request_seconds_count", ofLevel("all"))],
    ],
  ],
  [
    "Requests by outcome",
    "Key requests per second",
    rate,
    [
      ["ok", "--c2", requests("outcome", "ok")],
      ["absent, rejected", "--c1", requests("outcome", "rejected")],
      ["refused", "--c3", requests("outcome", "refused")],
      ["failed", "--c4", requests("outcome", "failed")],
    ],
  ],
  LATENCY,
  [
    "Disk",
    "Duration of one journal fsync",
    seconds,
    [
      ["p50", "--c1", (before, now) => quantile(before, now, "kv_journal_sync_seconds", 0.5)],
      ["p99", "--c4", (before, now) => quantile(before, now, "kv_journal_sync_seconds", 0.99)],
    ],
  ],
  [
    "Staleness",
    "Maximum age of this node's data",
    seconds,
    [["age", "--c2", (_before, now) => now.total("kv_staleness_seconds")]],
  ],
  [
    "Log",
    "Committed entries and leader changes",
    rate,
    [
      ["entries", "--c2", (before, now) => perSecond(before, now, "kv_raft_commit_index")],
      ["leader changes", "--c4", (before, now) => perSecond(before, now, "kv_raft_leader_changes_total")],
    ],
  ],
  [
    "Bytes",
    "Process memory, journal size and queued writes",
    bytes,
    [
      ["memory", "--c1", (_before, now) => now.total("process_resident_memory_bytes")],
      ["journal", "--c2", (_before, now) => now.total("kv_journal_bytes")],
      ["waiting writes", "--c3", (_before, now) => now.total("kv_writes_pending_bytes")],
    ],
  ],
  [
    "Waiting",
    "Requests in progress, and level-one writes not yet replicated",
    (number) => String(Math.round(number * 100) / 100),
    [
      ["writes", "--c1", (_before, now) => now.total("kv_writes_pending")],
      ["reads", "--c2", (_before, now) => now.total("kv_reads_pending")],
      ["level-one writes", "--c3", (_before, now) => now.total("kv_intents_pending")],
    ],
  ],
];

export const mount = (host) => mountCharts(host, CHARTS);

// Appends the charts to `host` and keeps them current. Returns a function that closes them.
export function mountCharts(host, definitions) {
  const problems = el("div");
  const source = el("div");
  const charts = definitions.map(([title, about, format, series]) => {
    const chart = new Chart(title, about, series.map(([label, name]) => ({ label, colour: name })), format);
    return { chart, series };
  });
  // Each point is computed once, because its pair of samples does not change.
  const points = new WeakMap();
  host.append(problems, source, el("div", { class: "charts" }, charts.map(({ chart }) => chart.figure)));

  function pointsOf(before, now) {
    if (!points.has(now)) points.set(now, charts.map(({ series }) => series.map(([, , compute]) => compute(before, now))));
    return points.get(now);
  }

  function show() {
    const { samples, metricsError, clusterError } = live;
    // If the whole node fails, the header says so.
    update(problems, metricsError && !clusterError && loadNotice(metricsError));
    update(source, live.hasSeveralNodes && el("p", { class: "soft" }, `This address leads to several nodes. The charts show ${samples[0].node}.`));
    const times = samples.slice(1).map((sample) => sample.time);
    const values = samples.slice(1).map((sample, at) => pointsOf(samples[at], sample));
    charts.forEach(({ chart, series }, which) => {
      chart.show(times, series.map((_, column) => values.map((point) => point[which][column])));
    });
  }

  show();
  const stop = follow(show);
  return () => {
    stop();
    for (const { chart } of charts) chart.close();
  };
}

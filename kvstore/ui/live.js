// State that all views share: the cluster's status and one node's metrics, polled every two seconds while the page is
// visible. The node supplies the samples from before the page was opened.
import { requestJson, request, retryLater } from "./api.js";
import { Sample } from "./metrics.js";

const EVERY_MS = 2000;
const SAMPLES_MAX = 450;
const MISSED_POLLS_MAX = 6; // a round robin over seven nodes returns in time

export const live = { cluster: null, clusterError: null, samples: [], hasSeveralNodes: false, metricsError: null };

const listeners = new Set();
let timer = 0;
let refreshing = false;
let backfilled = false;
// Behind a load balancer, each poll may reach another node, whose counters have nothing to do with the last ones.
const samplesByNode = new Map();
let missedPolls = 0; // since the node of `live.samples` last responded

// Returns a function that unsubscribes.
export function follow(listener) {
  listeners.add(listener);
  return () => listeners.delete(listener);
}

// Calls `show(await load())` now and every `everyMs` while the page is visible. A refusal ends it, as `retryLater` has it.
// Returns a function that stops it.
export function poll(load, everyMs, show, showError) {
  let next = 0;
  let stopped = false;
  async function round() {
    if (stopped) return;
    if (!document.hidden) {
      try {
        const result = await load();
        if (!stopped) show(result);
      } catch (error) {
        if (!stopped) showError(error);
        if (error.status === 401 || error.status === 403) return retryLater(error, round);
      }
    }
    if (!stopped) next = setTimeout(round, everyMs);
  }
  round();
  return () => {
    stopped = true;
    clearTimeout(next);
  };
}

export async function refreshLive() {
  if (refreshing) return;
  refreshing = true;
  clearTimeout(timer);
  await Promise.all([fetchCluster(), fetchMetrics()]);
  refreshing = false;
  for (const listener of [...listeners]) listener();
  timer = setTimeout(() => document.hidden || refreshLive(), EVERY_MS);
}

async function fetchCluster() {
  try {
    live.cluster = await requestJson("GET", "/v1/cluster", { signal: AbortSignal.timeout(10_000) });
    live.clusterError = null;
  } catch (error) {
    live.clusterError = error;
  }
}

async function fetchMetrics() {
  try {
    const response = await request("GET", "/metrics", { signal: AbortSignal.timeout(10_000) });
    addSample(new Sample(nodeOf(response), Date.now() / 1000, await response.text()));
    if (!backfilled) await backfill();
    backfilled = true;
    live.metricsError = null;
  } catch (error) {
    live.metricsError = error;
  }
}

function nodeOf(response) {
  return (response.headers.get("KV-Node") ?? "").split(";")[0];
}

function samplesOf(node) {
  if (!samplesByNode.has(node)) samplesByNode.set(node, []);
  return samplesByNode.get(node);
}

// The views stay with one node for as long as the polls keep reaching it.
function addSample(sample) {
  const samples = samplesOf(sample.node);
  samples.push(sample);
  if (samples.length > SAMPLES_MAX) samples.shift();
  live.hasSeveralNodes = samplesByNode.size > 1;

  if (live.samples.length === 0 || missedPolls >= MISSED_POLLS_MAX) live.samples = samples;
  missedPolls = live.samples === samples ? 0 : missedPolls + 1;
}

// Adds a node's earlier samples. They are placed by age, because its clock may differ from the browser's.
async function backfill() {
  const response = await request("GET", "/v1/metrics/recent", { signal: AbortSignal.timeout(10_000) });
  const recent = (await response.json()).samples;
  if (recent.length === 0) return;

  const node = nodeOf(response);
  const samples = samplesOf(node);
  const offset = (samples[0]?.time ?? Date.now() / 1000) - recent.at(-1).time;
  samples.unshift(...recent.slice(0, -1).map(({ time, text }) => new Sample(node, time + offset, text)));
}

document.addEventListener("visibilitychange", () => document.hidden || refreshLive());

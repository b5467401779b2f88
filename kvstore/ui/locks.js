// Finds locks and elections, of the Python client and of etcd's clients alike. Each contender has a key
// NAME/LEASE, with its lease's ID in hexadecimal, and the oldest key holds the lock. There is no index of these keys, so
// they are found through the leases.
import { requestJson } from "./api.js";
import { member, preview, shown } from "./bytes.js";
import { stampMs } from "./format.js";
import { scan } from "./kv.js";

// Per round, so that a cluster with many leases is searched gradually.
const NEW_LEASES_MAX = 100;
const KNOWN_LEASES_MAX = 10;
const HOLDER_BYTES_MAX = 120;
// etcd's clients know a lease by its ID plus this (kvstore/etcd/records.py).
const ETCD_LEASES_FROM = 1n << 60n;

// The lock names of each inspected lease, least recently inspected first.
const inspected = new Map();

// The name of the lock that `key` contends for, or null.
function lockName(key, lease) {
  const match = /^(.+)\/([0-9a-f]{1,16})$/s.exec(key);
  return match && lease && BigInt(`0x${match[2]}`) % ETCD_LEASES_FROM === BigInt(lease) ? match[1] : null;
}

async function inspect(id) {
  let keys = [];
  try {
    ({ keys } = await requestJson("GET", `/v1/leases/${id}`));
  } catch (error) {
    if (error.status !== 404) throw error; // 404: it has expired meanwhile
  }
  inspected.delete(id);
  inspected.set(id, keys.map((body) => lockName(member(body, "key"), id)).filter(Boolean));
}

async function loadLock(name) {
  const records = await scan(`${name}/`);
  const contenders = records.filter((record) => lockName(record.key, record.lease) === name);
  const [first] = contenders.sort((one, other) => one.create_revision - other.create_revision);
  if (!first) return null;
  return {
    name: shown(name),
    holder: preview(first.value, HOLDER_BYTES_MAX) || `lease ${first.lease}`,
    sinceMs: stampMs(first.stamp),
    waiting: contenders.length - 1,
    token: first.create_revision,
    lease: first.lease,
  };
}

// {locks, uninspected}: the held locks by name, and the number of leases that are still to be searched.
export async function loadLocks() {
  const ids = new Set((await requestJson("GET", "/v1/leases")).leases);
  for (const id of inspected.keys()) if (!ids.has(id)) inspected.delete(id);
  const fresh = [...ids].filter((id) => !inspected.has(id));
  // Leaders tend to have the oldest leases and locks the newest, so both ends come first.
  const skipped = fresh.splice(NEW_LEASES_MAX / 2, Math.max(0, fresh.length - NEW_LEASES_MAX));
  await Promise.all([...[...inspected.keys()].slice(0, KNOWN_LEASES_MAX), ...fresh].map(inspect));
  // The agents' own elections come last.
  const internal = (name) => Number(name.startsWith("fleet/"));
  const names = [...new Set([...inspected.values()].flat())].sort().sort((one, other) => internal(one) - internal(other));
  return { locks: (await Promise.all(names.map(loadLock))).filter(Boolean), uninspected: skipped.length };
}

// Event streams with their backlog.
import { prefixesFor } from "./access.js";
import { requestJson, withQuery } from "./api.js";
import { encoded, fromText, shown } from "./bytes.js";

// The backlog takes one request per stream, so only the longest streams get one.
export const BACKLOGS_MAX = 50;

export const streamPath = (key) => `/v1/streams/${encoded(key)}`;
export const streamLink = (stream) => `#/streams?stream=${encoded(stream.key)}`;

async function addBacklog(stream) {
  try {
    const { groups } = await requestJson("GET", `${streamPath(stream.key)}/info`);
    const sum = (field) => groups.reduce((total, group) => total + (group[field] ?? 0), 0);
    Object.assign(stream, { groups: groups.length, waiting: sum("lag"), pending: sum("pending") });
  } catch (error) {
    if (error.status !== 404) throw error; // 404: it was deleted meanwhile
  }
}

// [{key, name, events, bytes, groups, waiting, pending}], largest backlog first. The last three are null if unknown.
export async function loadStreams() {
  const lists = await Promise.all(prefixesFor("read").map((prefix) => requestJson("GET", withQuery("/v1/streams", { prefix }))));
  const streams = lists.flatMap((list) => list.streams).map(({ stream, events, bytes }) => {
    const key = fromText(stream);
    return { key, name: shown(key), events, bytes, groups: null, waiting: null, pending: null };
  });
  await Promise.all(streams.toSorted((one, other) => other.events - one.events).slice(0, BACKLOGS_MAX).map(addBacklog));
  return streams.sort((one, other) => (other.waiting ?? -1) - (one.waiting ?? -1));
}

// Which keys the user may use, so that views request only those. The node checks each request regardless.
import { requestJson } from "./api.js";
import { member, prefixEnd } from "./bytes.js";

const TIMEOUT_MS = 5000;

// [{verbs, start, end}], ascending. An `end` of "" is no bound. null: all is allowed, or nothing is known.
let permissions = null;

export async function loadAccess() {
  try {
    const body = await requestJson("GET", "/v1/auth", { signal: AbortSignal.timeout(TIMEOUT_MS) });
    permissions = body.permissions?.map((each) => ({ ...each, start: member(each, "start"), end: member(each, "end") })) ?? null;
    permissions?.sort((one, other) => (one.start < other.start ? -1 : 1));
  } catch {
    // What is known stays. A 401 has opened the login dialog; the views report other errors.
  }
}

const granted = (...wanted) => permissions?.filter(({ verbs }) => verbs.some((verb) => wanted.includes(verb))) ?? [];
const isBelow = (key, end) => end === "" || key < end;

// The ranges of the keys with `prefix`, from `start` on, that the user may read: ascending and disjoint. If the whole
// prefix is forbidden it is requested nevertheless, so that the node's refusal is shown.
export function readableRanges(prefix, start) {
  const end = prefixEnd(prefix);
  if (permissions === null || !mayReadUnder(prefix)) return [[start, end]];

  const ranges = [];
  let next = start;
  for (const each of granted("read")) {
    const from = each.start > next ? each.start : next;
    const to = each.end !== "" && isBelow(each.end, end) ? each.end : end;
    if (!isBelow(from, to)) continue;
    ranges.push([from, to]);
    if (to === end) break;
    next = to;
  }
  return ranges;
}

// Whether the user may read any key with this prefix.
export const mayReadUnder = (prefix) =>
  permissions === null || granted("read").some(({ start, end }) => isBelow(start, prefixEnd(prefix)) && isBelow(prefix, end));

// The shortest prefixes on which the user has one of `verbs`. Without any, or without a restriction, it is [""].
export function prefixesFor(...verbs) {
  const all = [...new Set(granted(...verbs).filter(({ start, end }) => prefixEnd(start) === end).map(({ start }) => start))];
  const shortest = all.filter((prefix) => !all.some((other) => other !== prefix && prefix.startsWith(other)));
  return shortest.length > 0 ? shortest : [""];
}

export const readsOnlySomeKeys = () => granted("read").length > 0 && granted("read").every(({ start, end }) => start || end);

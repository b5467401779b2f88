// Receipts of writes at level one: what they mean, and those of this tab's own writes, which are kept over a reload.
import { requestJson } from "./api.js";
import { el } from "./dom.js";
import { count } from "./format.js";
import { session } from "./session.js";

const STORAGE_KEY = "kvstore.receipts";
const KEPT_MAX = 100;
export const RECEIPT_EVERY_MS = 1000;

// The title, the kind of notice and the meaning of each state.
const STATES = {
  pending: ["Pending", "open", "The write is on one node's disk, but not committed yet."],
  committed: ["Committed", "good", "A majority has the write."],
  superseded: ["Superseded", "open", "The write changed nothing: the key has a newer value."],
  unknown: ["Unknown", "bad", "The outcome is no longer recorded."],
};
const REASONS = {
  lost: "The node that issued the receipt has lost the write or was removed.",
  expired: "The receipt has expired; the write was committed or superseded.",
  conflict: "Another request had used its idempotency key.",
};

// The newest first.
let kept = [];
try {
  kept = JSON.parse(sessionStorage.getItem(STORAGE_KEY)) ?? [];
  if (!Array.isArray(kept) || !kept.every((each) => typeof each?.id === "string")) kept = [];
} catch {
  kept = [];
}

export const receipts = () => kept;

// `what`: in words. `id`: of the receipt.
export function noteReceipt(id, what) {
  kept = [{ id, what, at: Date.now() }, ...kept.filter((each) => each.id !== id)].slice(0, KEPT_MAX);
  session.store(STORAGE_KEY, kept);
}

export const fetchReceipt = (id) => requestJson("GET", `/v1/receipts/${encodeURIComponent(id)}`);

export const meaningOf = ({ state, reason }) => REASONS[reason] ?? STATES[state][2];

// A notice that follows `receipt` for as long as it is pending, and shown.
export function receiptNotice(receipt) {
  const [title, kind] = STATES[receipt.state];
  const notice = el(
    "div",
    { class: `notice ${kind}`, role: "status" },
    el("strong", {}, title),
    el("p", {}, meaningOf(receipt), receipt.revision ? ` Revision ${count(receipt.revision)}.` : ""),
    el("p", {}, "Receipt ", el("a", { href: `#/receipts?id=${encodeURIComponent(receipt.id)}` }, receipt.id)),
  );

  async function follow() {
    if (!notice.isConnected) return;
    // Without a response, the write is pending for all that is known.
    const now = await fetchReceipt(receipt.id).catch(() => receipt);
    if (now.state === "pending") setTimeout(follow, RECEIPT_EVERY_MS);
    else notice.replaceWith(receiptNotice(now));
  }

  if (receipt.state === "pending") setTimeout(follow, RECEIPT_EVERY_MS);
  return notice;
}

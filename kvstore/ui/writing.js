// Sends a write and reports its outcome.
import { newIdempotencyKey, Problem } from "./api.js";
import { el } from "./dom.js";
import { goodNotice, loading, openNotice, problemNotice } from "./notice.js";
import { noteReceipt, receiptNotice } from "./receipts.js";

// Statuses that come from executing the write, and so are the answer to all of its attempts.
const FINAL_STATUSES = [404, 412];

// `send(idempotencyKey)` sends a write. Its progress and errors are shown in `out`, and `busy(true or false)` brackets
// each attempt. Whichever attempt settles it calls `written(response)` or `refused(error)`.
export function submitWrite(out, send, { written, refused = () => {}, busy = () => {} }) {
  // With the same idempotency key, a retry is applied only once.
  const name = newIdempotencyKey();
  let uncertain = false;

  async function attempt() {
    out.replaceChildren(loading("Waiting for the response…"));
    busy(true);
    await send(name).finally(() => busy(false)).then(written, fail);
  }

  function fail(error) {
    // At level all, a write can be committed although a voter has not confirmed it.
    if (error.outcome === "committed") return written(error);

    // That a retry was not applied says nothing of the attempt before it.
    uncertain = error.outcome === "unknown" || (uncertain && !FINAL_STATUSES.includes(error.status));
    if (uncertain) {
      const retry = el("button", { type: "button", class: "retry", onclick: attempt }, "Retry safely");
      out.replaceChildren(problemNotice(error, { outcome: "unknown", actions: [retry] }));
    } else {
      out.replaceChildren(problemNotice(error, { outcome: "not_applied" }));
      refused(error);
    }
  }

  return attempt();
}

// For the response to the write that `what` describes.
export function resultNotice(response, what) {
  if (response instanceof Problem) return problemNotice(response, { outcome: response.outcome });
  if (response.outcome === "pending") {
    noteReceipt(response.receipt, what);
    return receiptNotice({ id: response.receipt, state: "pending" });
  }
  return goodNotice(
    "Committed",
    el(
      "p",
      {},
      `${what}: revision ${response.revision}, level ${response.level}, ` +
        `acknowledged by ${response.acked} (${response.required} needed).`,
    ),
  );
}

// For a write whose condition did not hold. `action` is a button, if there is a way on.
export function conflictNotice(title, detail, action) {
  const notice = openNotice(title, el("p", {}, `Nothing was changed. ${detail}`), action && el("div", { class: "actions" }, action));
  notice.setAttribute("role", "alert");
  return notice;
}

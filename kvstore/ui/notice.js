// Notices for errors and results.
import { isTransient, retryLater } from "./api.js";
import { el } from "./dom.js";

const HINTS = {
  no_leader: "An election is in progress, or a majority is down. Reads at level one still work.",
  no_quorum: "A majority of the members cannot be reached. Reads at level one still work.",
  forbidden: "Ask an administrator for a role that allows it.",
  compacted: "That revision has been compacted.",
  overloaded: "The node is overloaded.",
};

const OUTCOMES = {
  not_applied: "Nothing was changed.",
  unknown: "The write may or may not have taken effect.",
  committed: "The write took effect nevertheless.",
};

// `outcome`: that of a write. Without one the request was a read, which the caller repeats if the failure may pass.
export function problemNotice(error, { outcome = null, actions = [] } = {}) {
  const title = error.body?.title || (error.code === "unreachable" ? "No response" : error.name || "Error");
  const missing = error.body?.missing ?? [];
  return el(
    "div",
    { class: "notice bad", role: "alert" },
    el("strong", {}, error.status ? `${title} (${error.status})` : title),
    el("p", {}, error.message),
    missing.length > 0 && el("p", {}, `Missing: ${missing.join(", ")}.`),
    outcome && el("p", { class: "outcome" }, OUTCOMES[outcome] ?? outcome),
    HINTS[error.code] && el("p", { class: "soft" }, HINTS[error.code]),
    !outcome && isTransient(error) && el("p", { class: "soft" }, "The page keeps retrying."),
    actions.length > 0 && el("div", { class: "actions" }, actions),
  );
}

// For a view that could not be loaded. After a 401 the login dialog is open, and says enough.
export const loadNotice = (error, options) => (error.status === 401 ? empty("Log in to see this.") : problemNotice(error, options));

// For a read that is not polled: `again` repeats it, if the notice is still shown by then.
export function retryingNotice(error, again, options) {
  const notice = loadNotice(error, options);
  retryLater(error, () => notice.isConnected && again());
  return notice;
}

export function goodNotice(title, ...rest) {
  return el("div", { class: "notice good", role: "status" }, el("strong", {}, title), rest);
}

export function openNotice(title, ...rest) {
  return el("div", { class: "notice open", role: "status" }, el("strong", {}, title), rest);
}

export const empty = (...what) => el("p", { class: "empty" }, what);
export const loading = (what = "Loading…") => el("p", { class: "empty", role: "status" }, what);

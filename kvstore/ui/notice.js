// Notices for errors and results.
import { el } from "./dom.js";

const HINTS = {
  unreachable: "The page keeps retrying.",
  no_leader: "An election is in progress, or a majority is down. Reads at level one still work.",
  no_quorum: "A majority of the members cannot be reached. Reads at level one still work.",
  forbidden: "Ask an administrator for a role that allows it.",
  compacted: "That revision has been compacted.",
  overloaded: "The node is overloaded. Try again in a moment.",
};

const OUTCOMES = {
  not_applied: "Nothing was changed.",
  unknown: "The write may or may not have taken effect.",
  committed: "The write took effect nevertheless.",
};

// `write`: the request was a write, so its outcome is shown.
export function problemNotice(error, { write = false, actions = [] } = {}) {
  const title = error.body?.title || (error.code === "unreachable" ? "No response" : error.name || "Error");
  const missing = error.body?.missing ?? [];
  return el(
    "div",
    { class: "notice bad", role: "alert" },
    el("strong", {}, error.status ? `${title} (${error.status})` : title),
    el("p", {}, error.message),
    missing.length > 0 && el("p", {}, `Missing: ${missing.join(", ")}.`),
    write && error.outcome && el("p", { class: "outcome" }, OUTCOMES[error.outcome] ?? error.outcome),
    HINTS[error.code] && el("p", { class: "soft" }, HINTS[error.code]),
    actions.length > 0 && el("div", { class: "actions" }, actions),
  );
}

// For a view that could not be loaded. After a 401 the login dialog is open, and says enough.
export const loadNotice = (error) => (error.status === 401 ? empty("Log in to see this.") : problemNotice(error));

export function goodNotice(title, ...rest) {
  return el("div", { class: "notice good", role: "status" }, el("strong", {}, title), rest);
}

export function openNotice(title, ...rest) {
  return el("div", { class: "notice open", role: "status" }, el("strong", {}, title), rest);
}

export const empty = (...what) => el("p", { class: "empty" }, what);
export const loading = (what = "Loading…") => el("p", { class: "empty", role: "status" }, what);

// One key: its value, its metadata and its actions.
import { encoded, shown } from "./bytes.js";
import { collectionViewer } from "./collection.js";
import { confirmed, el, facts } from "./dom.js";
import { editor } from "./editor.js";
import { bytes, count, seconds, stampMs, time } from "./format.js";
import { historyPanel } from "./history.js";
import { get, info, remove, removeAnyType } from "./kv.js";
import { goodNotice, loading, openNotice, problemNotice } from "./notice.js";
import { streamLink } from "./streams.js";
import { valueViewer } from "./values.js";
import { submitWrite, describeDelete } from "./writing.js";

const expiry = ({ ttl_ms: ms }) => (ms === null ? "never" : `in ${seconds(ms / 1000)}`);

// `notice` reports the write that led here. `changed(key, exists)` is called after a write. Returns {panel, close}.
export function recordPanel(key, { level, notice, back, changed, open }) {
  const aborting = new AbortController();
  const body = el("div", {}, loading());
  const out = el("div", { class: "out", "aria-live": "polite" }, notice);
  const head = el("h2", { class: "key", tabindex: "-1" }, shown(key));
  let closeHistory = () => {};
  const panel = el(
    "div",
    {},
    el("button", { type: "button", class: "quiet back", onclick: back }, "‹ All keys"),
    head,
    out,
    body,
  );

  async function load() {
    try {
      const options = { level, signal: aborting.signal };
      const about = await info(key, options);
      if (about === null) absent();
      else if (about.type === "string") show({ ...(await get(key, options)), ttl_ms: about.ttl_ms });
      else showCollection(about, options);
    } catch (error) {
      if (error.name === "AbortError") return;
      if (error.code === "key_not_found") absent();
      else {
        const again = el("button", { type: "button", onclick: load }, "Try again");
        body.replaceChildren(problemNotice(error, { actions: [again] }));
      }
    }
  }

  function absent() {
    const place = el("div");
    body.replaceChildren(
      openNotice("The key does not exist", el("p", {}, "Its history shows whether it was deleted.")),
      el("div", { class: "actions" }, historyButton(null, place)),
      place,
    );
  }

  function historyButton(last, place, restore = () => {}) {
    const toggle = (event) => {
      closeHistory();
      const opened = place.childElementCount > 0;
      event.target.setAttribute("aria-expanded", String(!opened));
      if (opened) return place.replaceChildren();
      const history = historyPanel(key, last, restore);
      closeHistory = history.close;
      return place.replaceChildren(history.panel);
    };
    return el("button", { type: "button", onclick: toggle, "aria-expanded": "false" }, "History");
  }

  function show(record) {
    const pending = record.mod_revision === 0;
    const metadata = [
      ["Revision", pending ? "pending" : count(record.mod_revision)],
      ["Version", count(record.version)],
      ["Created in revision", pending ? "–" : count(record.create_revision)],
      ["Size", bytes(record.value.length)],
      ["Written", time(stampMs(record.stamp))],
      ["Lease", record.lease ? el("a", { href: `#/leases?id=${record.lease}` }, String(record.lease)) : "none"],
      ["Expires", expiry(record)],
    ];
    const place = el("div");
    body.replaceChildren(
      facts(metadata),
      valueViewer(record.value),
      el(
        "div",
        { class: "actions" },
        el("button", { type: "button", class: "main", onclick: () => edit(record) }, "Edit"),
        historyButton(pending ? null : record.mod_revision, place, (value) => edit(record, value)),
        el("a", { class: "button", href: `#/watch?key=${encoded(key)}` }, "Watch"),
        el("button", { type: "button", onclick: load }, "Reload"),
        el("button", { type: "button", class: "danger", onclick: () => erase(record) }, "Delete"),
      ),
      place,
    );
  }

  function showCollection(about, options) {
    body.replaceChildren(
      facts([
        ["Type", about.type],
        ["Length", count(about.length)],
        ["Memory", bytes(about.memory_bytes)],
        ["Expires", expiry(about)],
      ]),
      collectionViewer(about, options),
      el(
        "div",
        { class: "actions" },
        about.type === "stream" && el("a", { class: "button", href: streamLink(about) }, "Groups and newest events"),
        el("button", { type: "button", onclick: load }, "Reload"),
        el("button", { type: "button", class: "danger", onclick: () => eraseCollection(about) }, "Delete"),
      ),
    );
  }

  async function eraseCollection(about) {
    if (!(await confirmed(`Delete ${shown(key)}?`, `The whole ${about.type} is deleted. It has no history.`, "Delete"))) return;
    try {
      await removeAnyType(key);
      out.replaceChildren(goodNotice("Committed", el("p", {}, `${describeDelete(key)}.`)));
      body.replaceChildren();
      changed(key, false);
    } catch (error) {
      out.replaceChildren(problemNotice(error, { write: true }));
    }
  }

  function edit(record, value = record.value) {
    closeHistory();
    out.replaceChildren();
    const form = editor({
      record,
      value,
      written: (_key, _response, result) => {
        changed(key, true);
        open(key, { notice: result });
      },
      cancelled: () => show(record),
    });
    body.replaceChildren(form);
    form.querySelector("textarea").focus();
  }

  async function erase(record) {
    const detail = `It is deleted only if it is unchanged since revision ${record.mod_revision}.`;
    if (!(await confirmed(`Delete ${shown(key)}?`, record.mod_revision ? detail : "It is deleted unconditionally.", "Delete"))) {
      return;
    }
    const options = { level: "quorum", condition: record.mod_revision || null };
    const response = await submitWrite(out, describeDelete(key), (name) => remove(key, { ...options, name }));
    if (response) {
      absent();
      changed(key, false);
    }
  }

  load();
  return {
    panel,
    close: () => {
      aborting.abort();
      closeHistory();
    },
  };
}

// Edits a value, or puts a new key: with a level, a condition and an expiry. Only the user changes these choices.
import { fromHex, fromText, hexOf, shown, textOf } from "./bytes.js";
import { choice, confirmed, el, field } from "./dom.js";
import { holdDraft } from "./draft.js";
import { count, expiry as expiryOf } from "./format.js";
import { jsonError } from "./json.js";
import { inspect, isConflict, isPending } from "./kv.js";
import { loading, problemNotice } from "./notice.js";
import { obstacleTo, prepareWrite } from "./saving.js";
import { valueViewer } from "./values.js";
import { conflictNotice, resultNotice, submitWrite } from "./writing.js";

const LEVELS = [
  ["one", "One – on this node's disk"],
  ["quorum", "Quorum – on a majority"],
  ["all", "All – on every voter"],
];

// A text field turns every line end into \n. Returns the one to restore, or null if the value cannot be edited as text:
// it is not UTF-8, or has several kinds of line ends.
function lineEndOf(bytes) {
  const [first = "\n", ...others] = new Set(bytes.match(/\r\n?|\n/g));
  return textOf(bytes) === null || others.length > 0 ? null : first;
}

function conditionsFor(record) {
  if (record === null) return [["absent", "Only if the key is new"], ["always", "Always"]];
  const revision = isPending(record) ? "" : ` (revision ${record.mod_revision})`;
  return [["unchanged", `Only if unchanged${revision}`], ["present", "Only if the key exists"], ["always", "Always"]];
}

function expiriesFor(record) {
  const attach = ["lease", "Attach to a lease"];
  if (record === null || record.ttl_ms === null) return [["keep", "None"], attach];
  const kept = record.lease && !record.own_lease ? `Keep lease ${record.lease}` : "Keep the time to live";
  return [["keep", kept], ["never", "Remove: never expire"], attach];
}

// The value and its format: {area, formats, read}. `read()` returns the bytes, or null once `complain` was told why not.
function valueFields(value, complain) {
  let lineEnd = lineEndOf(value);
  let format = lineEnd ? "text" : "hex";
  const formats = choice([["text", "Text"], ["json", "JSON, checked"], ["hex", "Hexadecimal bytes"]], format);
  const area = el("textarea", { rows: "10", spellcheck: "false" });
  area.value = format === "text" ? textOf(value) : hexOf(value);

  function read() {
    const bytes = bytesOf(area.value, format, lineEnd);
    complain(bytes === null ? invalid(format) : "");
    return bytes;
  }

  formats.addEventListener("change", () => {
    const now = read();
    const next = now === null ? null : formats.value === "hex" ? hexOf(now) : lineEndOf(now) ? textOf(now) : null;
    if (next === null) {
      if (now !== null) complain("These bytes cannot be edited as text.");
      formats.value = format;
      return;
    }
    format = formats.value;
    lineEnd = lineEndOf(now);
    area.value = next;
  });
  return { area, formats, read };
}

// Without `key`, the user names one, starting from `prefix`. `record` is null if the key does not exist.
// `written({key, pending, notice})` is called after a successful write.
export function editor({ key = null, record = null, prefix = "", value = "", written, cancelled }) {
  const validation = el("p", { class: "wrong", role: "alert" });
  const { area, formats, read } = valueFields(value, (message) => (validation.textContent = message));
  const name = el("input", { value: textOf(prefix) ?? "", spellcheck: "false", autocapitalize: "none", autocomplete: "off", required: true });
  const level = choice(LEVELS, "quorum");
  const condition = choice(conditionsFor(record), record ? "unchanged" : "absent");
  const expiry = choice(expiriesFor(record), "keep");
  const lease = el("input", { inputmode: "numeric", pattern: "[1-9][0-9]*", required: true, title: "The ID of a lease" });
  const leaseField = field("Lease", lease);
  const obstacle = el("p", { class: "warn", role: "status" });
  const theirs = el("div", { hidden: true });
  const out = el("div", { class: "out", "aria-live": "polite" });
  const save = el("button", { class: "main" }, key === null ? "Put" : "Save");
  const controls = el(
    "fieldset",
    {},
    key === null && field("Key", name),
    el("div", { class: "sides" }, field("Value", area), theirs),
    el(
      "div",
      { class: "fields" },
      field("Format", formats),
      field("Level", level),
      field("Condition", condition),
      field("Expiry", expiry),
      leaseField,
    ),
    validation,
    obstacle,
    el("div", { class: "actions" }, save, el("button", { type: "button", onclick: cancelled }, "Cancel")),
  );
  const form = el("form", { class: "editor", "aria-label": key === null ? "New key" : `Edit ${shown(key)}` }, controls, out);

  const choices = () => ({ record, level: level.value, condition: condition.value, expiry: expiry.value, lease: Number(lease.value) });

  function showChoices() {
    leaseField.hidden = lease.disabled = expiry.value !== "lease";
    obstacle.textContent = obstacleTo(choices());
    save.disabled = obstacle.textContent !== "";
  }

  // What is typed while a write is under way would be lost when it succeeds.
  let focused = null;
  function busy(is) {
    if (is && !controls.disabled) focused = document.activeElement;
    controls.disabled = is;
    if (!is) focused.focus({ preventScroll: true });
  }

  // `instead` overrides choices for this write.
  async function write(instead = {}) {
    const edit = { key: key ?? fromText(name.value), value: read(), ...choices(), ...instead };
    if (edit.value === null) return area.focus();
    validation.textContent = obstacleTo(edit);
    if (validation.textContent || !(await mayReplace(edit.record?.value ?? "", edit.value))) return;

    const refused = (error) => isConflict(error) && showConflict(edit);
    const saved = (response) => {
      const notice = resultNotice(response, `Put ${shown(edit.key)}`);
      written({ key: edit.key, pending: response.outcome === "pending", notice });
    };
    busy(true);
    out.replaceChildren(loading("Waiting for the response…"));
    await prepareWrite(edit).then(
      (send) => submitWrite(out, send, { written: saved, refused, busy }),
      (error) => {
        busy(false);
        out.replaceChildren(problemNotice(error, { outcome: "not_applied" }));
        refused(error);
      },
    );
  }

  // Shows what the key holds now, and offers to save on top of that.
  async function showConflict(edit) {
    const title = `Someone has ${edit.record ? "changed" : "created"} this key`;
    const report = (...parts) => out.replaceChildren(conflictNotice(...parts));
    theirs.hidden = true;
    out.replaceChildren(loading());

    let current;
    busy(true);
    try {
      current = await inspect(edit.key, { level: edit.level === "one" ? "one" : "quorum" });
    } catch (error) {
      return report(title, `Its value could not be read: ${error.message}`);
    } finally {
      busy(false);
    }

    // The user who has chosen "Always" keeps it: level one takes nothing else.
    const onTop = (checked) => write({ record: current, condition: condition.value === "always" ? "always" : checked });
    const offer = (label, checked) => el("button", { type: "button", onclick: () => form.reportValidity() && onTop(checked) }, label);
    if (current === null) {
      const label = expiry.value === "lease" ? "Create it again" : "Create it again, without expiry";
      return report("This key has been deleted, or has expired", "Your text is still here.", offer(label, "absent"));
    }
    if (current.type !== "string") return report(title, `It is now a ${current.type}.`);

    const revision = isPending(current) ? "the pending write" : `revision ${count(current.mod_revision)}`;
    const expires = current.ttl_ms === null ? "" : ` It expires ${expiryOf(current)}.`;
    theirs.replaceChildren(el("h3", {}, `Current value, of ${revision}`), valueViewer(current.value, "Current value"));
    theirs.hidden = false;
    report(title, `Its current value is shown with yours.${expires}`, offer(`Save on top of ${revision}`, "unchanged"));
  }

  form.addEventListener("submit", (event) => {
    event.preventDefault();
    // After an unknown outcome, saving the same again must not write twice.
    const retry = out.querySelector(".retry");
    if (retry) retry.click();
    else write();
  });
  form.addEventListener("input", ({ target }) => {
    if (target === area || target === name) holdDraft(form);
    // A retry would send the earlier draft, and then close the editor.
    out.querySelector(".retry")?.remove();
    if (target === name && !theirs.hidden) {
      theirs.hidden = true;
      out.replaceChildren();
    }
    showChoices();
  });
  // In a low window, the outcome would appear below its edge.
  new MutationObserver(() => out.scrollIntoView({ block: "nearest" })).observe(out, { childList: true });
  showChoices();
  return form;
}

function bytesOf(text, format, lineEnd) {
  if (format === "hex") return fromHex(text);
  return format === "json" && jsonError(text) !== null ? null : fromText(text.replaceAll("\n", lineEnd));
}

// Asks before a JSON object or array is replaced by a value that its readers could not parse.
async function mayReplace(before, after) {
  const old = textOf(before) ?? "";
  if (!/^\s*[[{]/.test(old) || jsonError(old) !== null) return true;
  const text = textOf(after);
  const problem = text === null ? "It is not UTF-8" : jsonError(text);
  if (problem === null) return true;
  return confirmed("Save invalid JSON?", `The current value is valid JSON, but the new one is not. ${problem}.`, "Save anyway");
}

const invalid = (format) => (format === "hex" ? "The value is not hexadecimal. Use pairs from 00 to ff." : "The value is not valid JSON.");

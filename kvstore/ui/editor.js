// Edits a value, or puts a new key: with a level, a condition and a lease.
import { fromHex, fromText, hexOf, shown, textOf } from "./bytes.js";
import { choice, confirmed, el, field } from "./dom.js";
import { jsonError } from "./json.js";
import { put, putKeepingExpiry } from "./kv.js";
import { submitWrite, describePut } from "./writing.js";

export const LEVELS = [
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

// `record` is null for a new key. `written(key, response, notice)` is called after a successful write.
export function editor({ record, prefix = "", value = record?.value ?? "", written, cancelled }) {
  const text = textOf(value);
  let lineEnd = lineEndOf(value);
  let format = lineEnd ? "text" : "hex";
  const name = el("input", {
    value: textOf(prefix) ?? "",
    spellcheck: "false",
    autocapitalize: "none",
    autocomplete: "off",
    required: true,
  });
  const formats = choice([["text", "Text"], ["json", "JSON, checked"], ["hex", "Hexadecimal bytes"]], format);
  const area = el("textarea", { rows: "10", spellcheck: "false" });
  area.value = format === "text" ? text : hexOf(value);
  const level = choice(LEVELS, "quorum");
  const unchanged = record ? [["unchanged", `Only if unchanged (revision ${record.mod_revision})`]] : [];
  const conditions = record
    ? [...unchanged, ["present", "Only if the key exists"], ["absent", "Only if the key is new"], ["", "Always"]]
    : [["absent", "Only if the key is new"], ["", "Always"]];
  // What is pending at level one has no revision to compare with.
  if (record?.mod_revision === 0) conditions.shift();
  const condition = choice(conditions, conditions[0][0]);
  const lease = el("input", {
    inputmode: "numeric",
    pattern: "[0-9]*",
    placeholder: "none",
    value: record?.lease ? String(record.lease) : "",
  });
  const validation = el("p", { class: "wrong", role: "alert" });
  const out = el("div", { class: "out", "aria-live": "polite" });
  const save = el("button", { class: "main" }, record ? "Save" : "Put");

  level.addEventListener("change", () => {
    const one = level.value === "one";
    condition.disabled = lease.disabled = one;
    if (one) condition.value = "";
    validation.textContent = one ? "Level one supports neither conditions nor leases." : "";
  });
  formats.addEventListener("change", () => {
    const now = bytesOf(area.value, format, lineEnd);
    const next = now === null ? null : formats.value === "hex" ? hexOf(now) : lineEndOf(now) ? textOf(now) : null;
    if (next === null) {
      validation.textContent = now === null ? invalid(format) : "These bytes cannot be edited as text.";
      formats.value = format;
      return;
    }
    validation.textContent = "";
    format = formats.value;
    lineEnd = lineEndOf(now);
    area.value = next;
  });

  async function submit(event) {
    event.preventDefault();
    const bytes = bytesOf(area.value, format, lineEnd);
    if (bytes === null) {
      validation.textContent = invalid(format);
      area.focus();
      return;
    }
    if (record && !(await mayReplace(record.value, bytes))) return;
    const expires = typeof record?.ttl_ms === "number";
    if (expires && level.value === "one" && !(await mayRemoveExpiry())) return;
    const key = record ? record.key : fromText(name.value);
    validation.textContent = "";
    save.disabled = true;
    const expected = condition.value === "unchanged" ? record.mod_revision : condition.value || null;
    const options = { level: level.value, condition: level.value === "one" ? null : expected };
    options.lease = level.value === "one" ? 0 : Number(lease.value || 0);
    // A time to live from a Redis client is not a lease, so the field "Lease" does not carry it over.
    const send = expires && !record.lease && !options.lease && level.value !== "one" ? putKeepingExpiry : put;
    const response = await submitWrite(out, describePut(key), (each) => send(key, bytes, { ...options, name: each }));
    save.disabled = false;
    if (response) written(key, response, out.firstElementChild);
  }

  return el(
    "form",
    { class: "editor", onsubmit: submit, "aria-label": record ? `Edit ${shown(record.key)}` : "New key" },
    !record && field("Key", name),
    field("Value", area),
    el(
      "div",
      { class: "fields" },
      field("Format", formats),
      field("Level", level),
      field("Condition", condition),
      field("Lease", lease),
    ),
    validation,
    el(
      "div",
      { class: "actions" },
      save,
      el("button", { type: "button", onclick: cancelled }, "Cancel"),
    ),
    out,
  );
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

const mayRemoveExpiry = () =>
  confirmed("Remove the time to live?", "A write at level one cannot keep it, so the key would never expire.", "Save anyway");

const invalid = (format) => (format === "hex" ? "The value is not hexadecimal. Use pairs from 00 to ff." : "The value is not valid JSON.");

// The elements of a collection or the events of a stream, as a table that grows a page at a time.
import { fromBase64, fromText, preview } from "./bytes.js";
import { el, table, tableRow } from "./dom.js";
import { count } from "./format.js";
import { elements } from "./kv.js";
import { retryingNotice } from "./notice.js";

const PAGE = 100;
const CELL_BYTES_MAX = 1000;

// An element of a dump is text or {base64}.
const bytesOf = (data) => (typeof data === "string" ? fromText(data) : fromBase64(data.base64));

const cell = (bytes) => el("code", {}, preview(bytes, CELL_BYTES_MAX));
const dataCell = (data) => cell(bytesOf(data));
const fieldsCell = (fields) => cell(fields.map((pair) => pair.map(bytesOf).join("=")).join("  "));

// The columns of each type, and the cells of an element at an index; null for the state of a stream's groups.
const FORMS = {
  list: [["Index", "Element"], (element, index) => [count(index), dataCell(element)]],
  set: [["Member"], (member) => [dataCell(member)]],
  hash: [["Field", "Value"], (pair) => pair.map(dataCell)],
  zset: [["Member", "Score"], ([member, score]) => [dataCell(member), String(score)]],
  stream: [["Event", "Fields"], ({ id, fields }) => (id ? [el("code", { class: "whole" }, id), fieldsCell(fields)] : null)],
};

// `about`: as kv.js lists a key. `options`: level and signal.
export function collectionViewer(about, options) {
  const [heads, cellsOf] = FORMS[about.type];
  const grid = table("Elements", heads, []);
  const rows = grid.querySelector("tbody");
  const status = el("p", { class: "soft", role: "status" });
  const problems = el("div");
  const more = el("button", { type: "button", hidden: true, onclick: load }, "Show more");
  let cursor = null;

  async function load() {
    if (more.disabled) return; // a retry and a click must not both append the next page
    more.disabled = true;
    try {
      const page = await elements(about.key, { ...options, limit: PAGE, cursor });
      problems.replaceChildren();
      const cells = page.elements.map((element, at) => cellsOf(element, rows.childElementCount + at));
      rows.append(...cells.filter(Boolean).map((each) => tableRow(heads, each)));
      cursor = cells.includes(null) ? null : page.cursor;
      more.hidden = cursor === null;
      status.textContent = more.hidden ? "" : `${count(rows.childElementCount)} of ${count(about.length)} are shown.`;
    } catch (error) {
      if (error.name !== "AbortError") problems.replaceChildren(retryingNotice(error, load));
    }
    more.disabled = false;
  }

  load();
  return el("div", { class: "elements" }, grid, problems, status, more);
}

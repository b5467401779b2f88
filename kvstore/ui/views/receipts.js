// The outcomes of writes at level one.
import { el, field, table } from "../dom.js";
import { clock, count } from "../format.js";
import { empty, retryingNotice } from "../notice.js";
import { fetchReceipt, meaningOf, RECEIPT_EVERY_MS, receiptNotice, receipts } from "../receipts.js";

export function mount(host, parameters) {
  const id = el("input", { value: decodeURIComponent(parameters.id ?? ""), placeholder: "n1.1f6a3c2b1.7", spellcheck: "false", autocapitalize: "none", required: true });
  const out = el("div", { "aria-live": "polite" });
  const own = el("div");
  const known = new Map();
  let timer = 0;
  let closed = false;

  async function lookUp(event) {
    event?.preventDefault();
    try {
      out.replaceChildren(receiptNotice(await fetchReceipt(id.value.trim())));
    } catch (error) {
      out.replaceChildren(retryingNotice(error, lookUp));
    }
  }

  async function refresh() {
    await Promise.all(
      receipts()
        .filter((each) => (known.get(each.id)?.state ?? "pending") === "pending")
        .slice(0, 20)
        .map(async (each) => {
          try {
            known.set(each.id, await fetchReceipt(each.id));
          } catch (error) {
            known.set(each.id, { state: "pending", error: error });
          }
        }),
    );
    if (closed) return;
    show();
    timer = setTimeout(refresh, RECEIPT_EVERY_MS);
  }

  function show() {
    if (receipts().length === 0) {
      own.replaceChildren(empty("No writes at level one from this tab. Choose the level when you edit a key."));
      return;
    }
    const rows = receipts().map((each) => {
      const receipt = known.get(each.id);
      const state = receipt?.state ?? "pending";
      return [
        el("code", {}, each.id),
        each.what,
        el("span", { class: `tag ${state}` }, state),
        receipt?.revision ? count(receipt.revision) : "–",
        receipt?.error ? receipt.error.message : meaningOf(receipt ?? { state }),
        clock(each.at),
      ];
    });
    own.replaceChildren(table("Writes at level one", ["Receipt", "Write", "State", "Revision", "Meaning", "Sent"], rows));
  }

  host.append(
    el(
      "p",
      { class: "lead" },
      "A write at level one is acknowledged by a single node. Look up its receipt to see whether it was committed.",
    ),
    el("form", { class: "toolbar", onsubmit: lookUp }, field("Receipt", id), el("button", { class: "main" }, "Look up")),
    out,
    el("h2", {}, "From this tab"),
    own,
  );
  show();
  refresh();
  if (id.value) lookUp();
  return () => {
    closed = true;
    clearTimeout(timer);
  };
}

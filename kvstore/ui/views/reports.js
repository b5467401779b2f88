// The harness reports in this node's report directory, each shown in a sandboxed frame.
import { requestJson, request } from "../api.js";
import { el } from "../dom.js";
import { bytes, plural, time } from "../format.js";
import { empty, loading, retryingNotice } from "../notice.js";

const KINDS = { chaos: "Faults", odds: "Odds" };
const GOOD = new Set(["passed", "confirmed"]);
const BAD = new Set(["failed", "refuted"]);

export function mount(host) {
  const out = el("div", {}, loading());
  host.append(
    el("p", { class: "lead" }, "Results of fault-injection runs and availability experiments."),
    out,
  );
  let close = () => {};

  async function load() {
    close();
    try {
      const listing = await requestJson("GET", "/v1/reports");
      if (!listing.configured) {
        const how = el("code", {}, "KV_UI_REPORTS_DIR=DIR kv cluster up");
        const alone = el("code", {}, "kv serve --ui-reports-dir DIR");
        out.replaceChildren(
          empty("This node has no report directory. Start it with ", how, " or ", alone, "."),
        );
      } else if (listing.reports.length === 0) {
        out.replaceChildren(empty("No reports yet. ", el("code", {}, "kv chaos run --out DIR/NAME"), " creates one."));
      } else {
        out.replaceChildren(
          el("p", { class: "soft" }, plural(listing.reports.length, "report")),
          el("ul", { class: "gallery" }, listing.reports.map(card)),
        );
      }
    } catch (error) {
      out.replaceChildren(retryingNotice(error, load));
    }
  }

  function card(report) {
    const kind = GOOD.has(report.verdict) ? "good" : BAD.has(report.verdict) ? "bad" : "open";
    return el(
      "li",
      { class: "panel" },
      el(
        "div",
        { class: "card-head" },
        el("span", { class: `pill ${kind}` }, report.verdict ?? "no verdict"),
        el("span", { class: "soft" }, KINDS[report.kind] ?? report.kind),
      ),
      el("h2", {}, report.folder || report.page),
      el("p", { class: "title" }, report.title),
      el("p", { class: "soft" }, `${time(report.time_ms)} · ${bytes(report.size_bytes)}`),
      el(
        "button",
        { type: "button", onclick: () => open(report), "aria-label": `Open ${report.folder || report.page}` },
        "Open",
      ),
    );
  }

  async function open(report) {
    const path = report.folder ? `${report.folder}/${report.page}` : report.page;
    const back = el("button", { type: "button", onclick: load }, "‹ All reports");
    const place = el("div", {}, loading());
    out.replaceChildren(el("div", { class: "actions" }, back), el("h2", {}, report.folder || report.page), place);
    back.focus();
    try {
      const response = await request("GET", `/v1/reports/${path.split("/").map(encodeURIComponent).join("/")}`);
      const text = await response.text();
      // The frame has an origin of its own: it says when it is ready, and gets nothing but the report.
      const frame = el("iframe", { class: "report", src: "/ui/frame.html", sandbox: "allow-scripts", title: "Report" });
      const send = (event) => {
        if (event.source !== frame.contentWindow || event.data !== "ready") return;
        close();
        frame.contentWindow.postMessage(text, "*");
      };
      addEventListener("message", send);
      close = () => removeEventListener("message", send);
      place.replaceChildren(frame);
    } catch (error) {
      place.replaceChildren(retryingNotice(error, () => open(report)));
    }
  }

  load();
  return () => close();
}

// Leases, with their remaining time and their keys.
import { requestJson } from "../api.js";
import { encoded, member, shown } from "../bytes.js";
import { confirmed, el, facts, field } from "../dom.js";
import { count, plural, seconds } from "../format.js";
import { empty, goodNotice, loading, problemNotice, retryingNotice } from "../notice.js";
import { VirtualList } from "../virtual.js";
import { submitWrite } from "../writing.js";

const ROW_PX = 32;
const EVERY_MS = 5000;
// This many leases are listed with their keys; the others are fetched when selected.
const DETAILED_MAX = 50;

export function mount(host, parameters) {
  const ttl = el("input", { type: "number", min: "1", max: "86400", step: "1", value: "60", required: true });
  const out = el("div", { "aria-live": "polite" });
  const total = el("p", { class: "soft", role: "status" });
  const list = el("div", { class: "events", role: "list", "aria-label": "Leases", tabindex: "0" });
  const place = el("div", {}, loading());
  const detail = el("section", { class: "panel", hidden: true, "aria-label": "Selected lease" });
  let ids = [];
  let statuses = new Map();
  let chosen = parameters.id === undefined ? null : Number(parameters.id);
  let timer = 0;
  let ticking = 0;
  let closed = false;

  const virtual = new VirtualList({
    host: list,
    rowHeight: ROW_PX,
    size: () => ids.length,
    render: (at) =>
      el(
        "div",
        { class: "row", role: "listitem" },
        el("button", { type: "button", class: "quiet link", onclick: () => choose(ids[at]) }, `Lease ${ids[at]}`),
        el("span", { class: "name soft", title: about(statuses.get(ids[at])) }, about(statuses.get(ids[at]))),
      ),
  });

  async function load() {
    clearTimeout(timer);
    try {
      ids = (await requestJson("GET", "/v1/leases")).leases;
      place.replaceChildren();
      if (ids.length === 0) place.append(empty("No leases. Locks, elections and keys with a TTL create them."));
      await Promise.all(ids.slice(0, DETAILED_MAX).map(fetchStatus));
      statuses = new Map([...statuses].filter(([id]) => ids.includes(id)));
      list.hidden = ids.length === 0;
      total.textContent = ids.length ? plural(ids.length, "lease") : "";
      virtual.refresh();
    } catch (error) {
      if (error.status !== 401) place.replaceChildren(problemNotice(error));
    }
    if (!closed) timer = setTimeout(load, EVERY_MS);
  }

  async function fetchStatus(id) {
    try {
      statuses.set(id, await requestJson("GET", `/v1/leases/${id}`));
    } catch {
      statuses.delete(id); // it has expired; any other error also fails the list, and is shown there
    }
  }

  function about(lease) {
    if (lease === undefined) return "";
    const [first] = lease.keys;
    const more = lease.keys.length > 1 ? ` and ${lease.keys.length - 1} more` : "";
    const keys = first === undefined ? "no keys" : shown(member(first, "key")) + more;
    return `${seconds(lease.ttl_seconds)}, ${keys}`;
  }

  async function choose(id) {
    chosen = id;
    clearInterval(ticking);
    detail.hidden = false;
    try {
      show(await requestJson("GET", `/v1/leases/${id}`));
    } catch (error) {
      detail.replaceChildren(retryingNotice(error, () => choose(id)));
    }
  }

  function show(lease) {
    const until = performance.now() + lease.remaining_seconds * 1000;
    const left = el("span");
    const bar = el("progress", { max: String(lease.ttl_seconds), value: lease.remaining_seconds, "aria-label": "Time left" });
    const tick = () => {
      const now = Math.max(0, (until - performance.now()) / 1000);
      left.textContent = now > 0 ? seconds(Math.ceil(now)) : "expired, unless renewed";
      bar.value = now;
      if (now <= 0) clearInterval(ticking);
    };
    ticking = setInterval(tick, 1000);
    tick();
    detail.replaceChildren(
      el("h2", {}, `Lease ${lease.id}`),
      facts([["TTL", seconds(lease.ttl_seconds)], ["Remaining", left], ["Keys", count(lease.keys.length)]]),
      bar,
      el(
        "ul",
        { class: "keys" },
        lease.keys.slice(0, 200).map((body) => {
          const key = member(body, "key");
          return el("li", {}, el("a", { href: `#/keys?key=${encoded(key)}` }, shown(key)));
        }),
      ),
      el(
        "div",
        { class: "actions" },
        el("button", { type: "button", class: "main", onclick: () => keep(lease.id) }, "Keep alive"),
        el("button", { type: "button", class: "danger", onclick: () => revoke(lease) }, "Revoke"),
      ),
    );
  }

  // `send(headers)` sends the write. `then(response)` follows a success.
  function write(send, { describe, then }) {
    submitWrite(out, (name) => send({ "Idempotency-Key": name }), {
      written: (response) => {
        out.replaceChildren(goodNotice(describe(response)));
        if (!closed) then(response);
      },
    });
  }

  function grant(event) {
    event.preventDefault();
    const json = { ttl_seconds: Number(ttl.value) };
    write((headers) => requestJson("POST", "/v1/leases", { json, headers }), {
      describe: (lease) => `Granted lease ${lease.id}`,
      then: (lease) => load().then(() => choose(lease.id)),
    });
  }

  function keep(id) {
    write(() => requestJson("POST", `/v1/leases/${id}/keepalive`), {
      describe: (lease) => `Lease ${id} renewed for ${seconds(lease.ttl_seconds)}`,
      then: () => choose(id),
    });
  }

  async function revoke(lease) {
    const detailed = `${plural(lease.keys.length, "key")} will be deleted with it.`;
    if (!(await confirmed(`Revoke lease ${lease.id}?`, detailed, "Revoke"))) return;
    write((headers) => requestJson("DELETE", `/v1/leases/${lease.id}`, { headers }), {
      describe: (revoked) => `Revoked lease ${revoked.id}; ${plural(revoked.deleted, "key")} deleted`,
      then: () => {
        clearInterval(ticking);
        detail.hidden = true;
        load();
      },
    });
  }

  host.append(
    el(
      "form",
      { class: "toolbar", onsubmit: grant },
      field("TTL in seconds", ttl),
      el("button", { class: "main" }, "Grant a lease"),
    ),
    out,
    total,
    el("div", { class: "split" }, el("div", { class: "side" }, place, list), detail),
  );
  list.hidden = true;
  load();
  if (chosen !== null) choose(chosen);
  return () => {
    closed = true;
    clearTimeout(timer);
    clearInterval(ticking);
    virtual.close();
  };
}

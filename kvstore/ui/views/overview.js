// The cluster at a glance: its health, its members, what needs attention, and its load.
import { el, tag, update } from "../dom.js";
import { loadServices, serviceLink } from "../fleet.js";
import { age, count, listed, plural } from "../format.js";
import { levelCards } from "../levels.js";
import { follow, live, poll } from "../live.js";
import { loadLocks } from "../locks.js";
import { holdNotice, isUp, memberCard, memberDetails, pageOf } from "../members.js";
import { loading, loadNotice, problemNotice } from "../notice.js";
import { BACKLOGS_MAX, loadStreams, streamLink } from "../streams.js";
import { LATENCY, mountCharts, REQUESTS } from "./activity.js";

const CARDS_EVERY_MS = 5000;
const CARD_LINES_MAX = 5;
const REFUSALS = { 401: "Not logged in", 403: "No access" };

// Title, view, loader, and the function that summarizes its result as {kind, headline, note, items}. An optional
// card is hidden until its loader finds something.
const CARDS = [
  ["Services", "services", loadServices, summarizeServices, { optional: true }],
  ["Locks and leaders", "locks", loadLocks, summarizeLocks],
  ["Events", "streams", loadStreams, summarizeStreams],
];

// [kind, text]
export function health(cluster) {
  const up = cluster.members.filter((member) => isUp(member, cluster)).length;
  if (cluster.leader === null) return ["bad", "No leader"];
  if (cluster.alarms.length > 0) return ["bad", plural(cluster.alarms.length, "alarm")];
  if (up < cluster.members.length) return ["open", `${up} of ${cluster.members.length} up`];
  return ["good", "Healthy"];
}

export function mount(host) {
  const top = el("div", {}, loading());
  const cards = el("div", { class: "cards" });
  const levels = el("ul", { class: "cards", "aria-label": "Levels" });
  const members = el("ul", { class: "members", "aria-label": "Members" });
  const details = el("div");
  host.append(top, levels, members, el("details", { class: "raft" }, el("summary", {}, "Member details"), details), cards);
  const stops = [...CARDS.map((card) => mountCard(cards, ...card)), mountCharts(host, [REQUESTS, LATENCY]), follow(show)];

  function show() {
    const { cluster, clusterError, samples } = live;
    if (!cluster) return clusterError && update(top, loadNotice(clusterError));
    update(top, clusterError ? outage(clusterError, cluster) : [banner(cluster, samples.at(-1)), ...cluster.alarms.map(alarm), holdNotice(cluster)]);
    update(levels, clusterError ? [] : levelCards(cluster));
    update(members, cluster.members.map((member) => memberCard(member, cluster)));
    return update(details, memberDetails(cluster, samples.at(-1)));
  }

  show();
  return () => stops.forEach((stop) => stop());
}

// Replaces the banner, which may no longer be true, and links to the other members.
function outage(error, cluster) {
  const others = cluster.members.filter((member) => member.name !== cluster.node && pageOf(member));
  const links = others.map((member) => el("a", { href: pageOf(member), rel: "noreferrer" }, `Page of ${member.name}`));
  return [
    problemNotice(error, { actions: links }),
    el("p", { class: "soft" }, `The members below are shown as ${cluster.node} last reported them.`),
  ];
}

function banner(cluster, sample) {
  const [kind, title] = health(cluster);
  const counts = ["kv_store_keys", "kv_collections", "kv_streams"].map((name) => sample?.total(name) ?? null);
  const keys = counts[0] === null ? null : counts.reduce((sum, each) => sum + each);
  return el(
    "div",
    { class: `banner ${kind}` },
    el("strong", {}, title),
    el("span", {}, explain(cluster).filter(Boolean).join(" ")),
    el("span", { class: "totals" }, keys !== null && `${plural(keys, "key")} · `, `revision ${count(cluster.revision)}`),
  );
}

function explain(cluster) {
  const voters = cluster.members.filter((member) => member.voter);
  const up = voters.filter((member) => isUp(member, cluster)).length;
  const down = cluster.members.filter((member) => !member.reachable).map((member) => member.name);
  const stuck = cluster.members.filter((member) => member.reachable && !isUp(member, cluster)).map((member) => member.name);
  const majority = Math.floor(voters.length / 2) + 1;
  const unreachable = down.length > 0 && `${listed(down)} ${down.length === 1 ? "is" : "are"} unreachable.`;
  if (cluster.leader === null) {
    return [unreachable, `${up} of ${voters.length} voters are up; ${majority} are needed.`, "Only level one works until a leader is elected."];
  }
  if (voters.length === 1) return [`${cluster.leader} is the only voter. If it fails, writes stop.`, unreachable];
  return [
    `${cluster.leader} is the leader.`,
    unreachable,
    stuck.length > 0 && `${listed(stuck)} cannot serve.`,
    up > majority ? `The cluster can lose ${plural(up - majority, "node")}.` : `If one ${down.length + stuck.length ? "more " : ""}node fails, quorum writes stop.`,
    voters.length % 2 === 0 && `${voters.length} voters survive no more failures than ${voters.length - 1}.`,
  ];
}

function alarm({ code, node, detail }) {
  return el("div", { class: "notice bad" }, el("strong", {}, `${code.replaceAll("_", " ")} · ${node}`), el("p", {}, detail));
}

// -- cards

function mountCard(host, title, view, load, summarize, { optional = false } = {}) {
  const body = el("div", {}, el("p", { class: "soft" }, "Loading…"));
  const card = el("section", { class: "panel card", "aria-label": title }, el("h2", {}, el("a", { href: `#/${view}` }, title)), body);
  card.hidden = optional;
  host.append(card);
  function show({ kind = "", headline, note, items = [] }) {
    const fitting = items.length > CARD_LINES_MAX ? CARD_LINES_MAX - 1 : items.length;
    update(
      body,
      el("p", { class: `headline ${kind}` }, headline),
      el("p", { class: "soft" }, note),
      el("ul", {}, items.slice(0, fitting).map((cells) => el("li", {}, cells))),
      items.length > fitting && el("p", { class: "soft" }, `and ${count(items.length - fitting)} more`),
    );
  }
  const showError = (error) => show({ headline: REFUSALS[error.status] ?? "Unavailable", note: error.message });
  function showResult(result) {
    card.hidden = optional && result.length === 0;
    show(summarize(result));
  }
  return poll(load, CARDS_EVERY_MS, showResult, showError);
}

function summarizeServices(entries) {
  const failing = entries.filter((entry) => entry.kind === "bad").length;
  const warnings = entries.filter((entry) => entry.kind === "open").length;
  const schedules = entries.filter((entry) => entry.cron).length;
  return {
    kind: failing ? "bad" : warnings ? "open" : "good",
    headline: failing ? `${count(failing)} failing` : warnings ? `${count(warnings)} to check` : "All healthy",
    note: [plural(entries.length - schedules, "service"), schedules ? `, ${plural(schedules, "schedule")}` : ""],
    items: entries.map((entry) => [
      el("a", { href: entry.cron ? "#/services" : serviceLink(entry) }, entry.name),
      tag(entry.kind, entry.state),
    ]),
  };
}

function summarizeLocks({ locks, uninspected }) {
  if (locks.length === 0 && !uninspected) return { headline: "None held", note: ["Try ", el("code", {}, "kv lock demo -- sleep 60")] };
  const waiting = locks.reduce((sum, lock) => sum + lock.waiting, 0);
  return {
    headline: `${count(locks.length)} held`,
    note: uninspected ? `${plural(uninspected, "lease")} not searched yet` : `${plural(waiting, "client")} waiting`,
    items: locks.map((lock) => [
      el("span", {}, lock.name),
      el("span", { class: "soft holder", title: lock.holder }, lock.holder),
      el("time", { class: "soft" }, age(lock.sinceMs)),
    ]),
  };
}

function summarizeStreams(streams) {
  if (streams.length === 0) return { headline: "No streams", note: ["Try ", el("code", {}, "kv events publish demo hello")] };
  const waiting = streams.reduce((sum, stream) => sum + (stream.waiting ?? 0), 0);
  return {
    headline: `${count(waiting)} waiting`,
    note: `in ${streams.length > BACKLOGS_MAX ? `the ${BACKLOGS_MAX} longest of ` : ""}${plural(streams.length, "stream")}`,
    items: streams.map((stream) => [
      el("a", { href: streamLink(stream) }, stream.name),
      stream.waiting ? tag("open", `${count(stream.waiting)} waiting`) : el("span", { class: "soft" }, plural(stream.events, "event")),
    ]),
  };
}

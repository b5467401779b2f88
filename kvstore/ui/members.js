// The members of the cluster on the overview: a card for each, with the remedy if it is down, and their Raft state.
import { el, facts, table, tag } from "./dom.js";
import { count, plural, seconds } from "./format.js";

const ROUND_TRIP_MS_SHOWN = 20;
const HEADS = ["Member", "Applied index", "Match index", "Pending level-one writes", "Peer address", "Feature level"];

// The address of a member's page. Members report their own addresses, so anything but a plain URL is no link.
export const pageOf = (member) => (/^https?:\/\/[^/\s]+$/.test(member.http ?? "") ? `${member.http}/ui` : null);

// Whether a member responds and can serve. Without a leader none can, which is not the fault of a member.
export const isUp = (member, cluster) => member.reachable && member.writable !== false && (member.ready !== false || cluster.leader === null);

export function memberCard(member, cluster) {
  const role = member.name === cluster.leader ? "leader" : member.voter ? member.role : "learner";
  const own = member.name === cluster.node;
  const page = own ? null : pageOf(member);
  const host = (member.http || member.peer).replace(/^https?:\/\//, "");
  const address = page ? el("a", { href: page, rel: "noreferrer" }, host) : el("span", {}, host);
  const pending = member.intents_pending > 0 && `, ${plural(member.intents_pending, "write")} pending`;
  return el(
    "li",
    { class: `panel member${isUp(member, cluster) ? "" : " down"}` },
    el(
      "div",
      { class: "card-head" },
      el("span", {}, el("span", { class: "dot", "aria-hidden": "true" }), el("strong", {}, member.name), own && el("span", { class: "soft" }, " this node")),
      isUp(member, cluster) ? tag(role, role) : tag("bad", member.reachable ? "cannot serve" : "unreachable"),
    ),
    member.reachable
      ? el("p", { class: "soft about" }, address, el("span", {}, progress(member, cluster), pending))
      : remedy(member, cluster),
  );
}

function progress(member, cluster) {
  const { snapshot_bytes: size, snapshot_received_bytes: received } = member.catch_up ?? {};
  if (size) return `Receiving a snapshot, ${Math.floor((100 * received) / size)}%`;
  if (member.not_ready) return member.not_ready;
  if (member.writable === false) return "Its disk is full or does not respond";
  const behind = member.applied_index === null ? null : cluster.commit_index - member.applied_index;
  return [
    behind === null ? "Progress unknown" : behind > 0 ? `${plural(behind, "entry", "entries")} behind` : "Up to date",
    member.round_trip_ms >= ROUND_TRIP_MS_SHOWN ? `, round trip ${member.round_trip_ms} ms` : "",
  ].join("");
}

// The advice of `kv doctor`.
function remedy(member, cluster) {
  const command = (text) => el("code", { class: "command" }, text);
  const advice = member.refusal
    ? `It is running, but cannot be reached: ${member.refusal}.`
    : "Start it again with its data directory.";
  return el(
    "div",
    { class: "remedy" },
    el("p", {}, advice, cluster.leader === null ? " If a majority is lost for good:" : " If its data is lost, replace it:"),
    cluster.leader === null
      ? command("kv member recover --help")
      : [command(`kv member remove ${member.name} --force`), command(`kv member add ${member.name} ${member.peer}`)],
  );
}

function knownLevel({ feature_level_known: known, feature_level_max: hold }) {
  return hold ? `${known}, held at ${hold}` : count(known);
}

// The notice that members hold the feature level, or false.
export function holdNotice(cluster) {
  const held = cluster.members.filter((member) => member.feature_level_max);
  const holds = held.map((member) => `${member.feature_level_max} on ${member.name}`).join(", ");
  const works = held.some((member) => member.feature_level_max >= cluster.feature_level);
  const [title, effect] = works
    ? ["The feature level is held", "Remove the setting once you will not go back to the older version."]
    : ["A hold has no effect", "The level has risen already, and cannot fall."];
  const text = `The level is ${cluster.feature_level}; feature_level_max is ${holds}. ${effect}`;
  return held.length > 0 && el("div", { class: "notice open" }, el("strong", {}, title), el("p", {}, text));
}

export function memberDetails(cluster, sample) {
  const rows = cluster.members.map((member) => [
    el("strong", {}, member.name),
    count(member.applied_index),
    count(member.match_index),
    count(member.reachable ? member.intents_pending : null),
    member.peer,
    knownLevel(member),
  ]);
  return [
    facts([
      ["Term", count(cluster.term)],
      ["Commit index", count(cluster.commit_index)],
      [`Leader changes seen by ${sample?.node || cluster.node}`, count(sample?.total("kv_raft_leader_changes_total"))],
      [`Staleness of ${sample?.node || cluster.node}`, seconds(sample?.total("kv_staleness_seconds"))],
      ["Feature level", count(cluster.feature_level)],
      ["Cluster ID", cluster.cluster_id],
    ]),
    table("Raft state of the members", HEADS, rows),
  ];
}

// The consistency levels on the overview: which of them can be served now, and how many more nodes may fail.
import { el, tag } from "./dom.js";
import { plural } from "./format.js";
import { isUp } from "./members.js";

export function levelCards(cluster) {
  const voters = cluster.members.filter((member) => member.voter);
  const up = voters.filter((member) => isUp(member, cluster)).length;
  const hasLeader = cluster.leader !== null;
  const levels = [
    { name: "ONE", needed: 1, needsLeader: false },
    { name: "QUORUM", needed: Math.floor(voters.length / 2) + 1, needsLeader: true },
    { name: "ALL", needed: voters.length, needsLeader: true },
  ];

  return levels.map(({ name, needed, needsLeader }) => {
    const spare = up - needed;
    const available = spare >= 0 && (hasLeader || !needsLeader);
    return el(
      "li",
      { class: "panel level" },
      el("div", { class: "card-head" }, el("strong", {}, name), available ? tag("good", "available") : tag("bad", "unavailable")),
      el("p", { class: "soft" }, `Needs ${needed} of ${plural(voters.length, "node")}. ${margin(spare, available)}`),
    );
  });
}

function margin(spare, available) {
  if (spare < 0) return `${plural(-spare, "node")} must return.`;
  if (!available) return "A leader must be elected.";
  return spare === 0 ? "No more may fail." : `${spare} more may fail.`;
}

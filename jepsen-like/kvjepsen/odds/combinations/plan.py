"""The combinations of faults, and the levels that must be served under each. Pure.

Nodes are numbered from 0, and node 0 leads before the first fault.
"""

import random
from collections.abc import Collection, Iterator, Sequence
from itertools import combinations, permutations
from typing import Final, NamedTuple

from kvstore.model.membership import majority

WELL: Final = "well"
KILLED: Final = "killed"
FROZEN: Final = "frozen"
BEHIND: Final = "behind"  # it receives everything ever later
SLOW: Final = "slow"
CRAWLING: Final = "crawling"
HUNG: Final = "hung"
FULL: Final = "full"
NODE_FAULTS: Final = (KILLED, FROZEN, BEHIND, SLOW, CRAWLING, HUNG, FULL)
CUT: Final = "cut"
ONE_WAY: Final = "one-way"  # the first node can send to the second, but not the second to the first

SYNC_S: Final = {SLOW: 0.7, CRAWLING: 5.5}
PAUSE_S_MAX: Final = 10.0
SLOW_DISK_PAUSE_S_MAX: Final = 15.0


class ComponentFault(NamedTuple):
    """A fault of one node, or of the link between two."""

    nodes: tuple[int, ...]
    kind: str

    def __str__(self) -> str:
        separator = ">" if self.kind == ONE_WAY else "-"
        return f"{separator.join(map(node_label, self.nodes))} {self.kind}"

    def renumbered(self, numbers: Sequence[int]) -> ComponentFault:
        """The same fault, with node `numbers[i]` in the place of node i."""
        nodes = [numbers[node] for node in self.nodes]
        return ComponentFault(tuple(nodes if self.kind == ONE_WAY else sorted(nodes)), self.kind)


class Combination(NamedTuple):
    """Faults in a cluster of `n` nodes. They come `together`, or else one after the other."""

    n: int
    faults: tuple[ComponentFault, ...]
    together: bool = True

    @property
    def id(self) -> str:
        """A unique name, such as "n=3: F1 slow, then L killed"."""
        separator = " and " if self.together else ", then "
        return f"n={self.n}: {separator.join(map(str, self.faults))}"

    def state_of(self, node: int) -> str:
        """The fault of `node`, or WELL."""
        return next((fault.kind for fault in self.faults if fault.nodes == (node,)), WELL)

    def has_connected_group(self, size: int, states: Collection[str]) -> bool:
        """Whether there are `size` nodes in one of `states`, with all links between them up."""
        nodes = [node for node in range(self.n) if self.state_of(node) in states]
        failed_links = [set(fault.nodes) for fault in self.faults if len(fault.nodes) == 2]
        return any(not any(link.issubset(group) for link in failed_links) for group in combinations(nodes, size))


class Prediction(NamedTuple):
    """Whether writes at a level are served, or None if both are allowed; and if they are, the longest pause."""

    served: bool | None
    pause_s_max: float | None = None


def predict(combination: Combination, level: str) -> Prediction:
    """What a client that tries every node may expect at `level`, once all faults are in effect."""
    needed = {"one": 1, "quorum": majority(combination.n), "all": combination.n}[level]
    if combination.has_connected_group(needed, {WELL}):
        return Prediction(True, PAUSE_S_MAX)
    if combination.has_connected_group(needed, {WELL, SLOW}):
        return Prediction(True, SLOW_DISK_PAUSE_S_MAX)

    can_sync = [node for node in range(combination.n) if combination.state_of(node) not in (KILLED, FROZEN, HUNG)]
    if len(can_sync) < needed:
        return Prediction(False)
    return Prediction(None)


def node_label(node: int) -> str:
    """L for the first leader; F1, F2 and so on for its followers."""
    return f"F{node}" if node else "L"


def plan_combinations(n: int, faults_max: int, seed: int, sample: int = 0) -> list[Combination]:
    """Every combination of up to `faults_max` faults, up to the symmetry of the followers.

    Two faults come together, and in both orders. More come together, and in one order that `seed` chooses. With
    `sample`, the result has only that many combinations of exactly `faults_max` faults, also chosen by `seed`.
    """
    rng = random.Random(f"combinations {n} {seed}")
    plan: list[Combination] = []
    for count in range(1, faults_max + 1):
        for faults in _fault_sets(n, count):
            plan.append(Combination(n, faults))
            if count == 2:
                plan += [Combination(n, order, together=False) for order in permutations(faults)]
            elif count > 2:
                plan.append(Combination(n, tuple(rng.sample(faults, count)), together=False))

    if not sample:
        return plan
    largest = [combination for combination in plan if len(combination.faults) == faults_max]
    rng.shuffle(largest)  # so that a larger sample contains a smaller one, and can resume it
    return largest[:sample]


def _fault_sets(n: int, count: int) -> Iterator[tuple[ComponentFault, ...]]:
    """The sets of `count` faults that differ by more than the numbering of the followers."""
    single_faults = [ComponentFault((node,), kind) for node in range(n) for kind in NODE_FAULTS]
    single_faults += [ComponentFault(link, CUT) for link in combinations(range(n), 2)]
    single_faults += [ComponentFault(link, ONE_WAY) for link in permutations(range(n), 2)]

    numberings = [(0, *followers) for followers in permutations(range(1, n))]
    seen: set[frozenset[ComponentFault]] = set()
    for faults in combinations(single_faults, count):
        targets = {frozenset(fault.nodes) for fault in faults}
        if len(targets) < count:
            continue  # a node or link has one fault at most
        if frozenset(faults) not in seen:
            seen.update(frozenset(fault.renumbered(numbers) for fault in faults) for numbers in numberings)
            yield faults

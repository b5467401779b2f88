"""Results of availability trials, made up without running them."""

from typing import Any

from kvjepsen.odds.evaluation import Evaluation, build_document, evaluate
from kvjepsen.odds.plan import LEVELS, Trial, is_available
from kvjepsen.odds.results import Observation, Outcome


def correct_observation(trial: Trial) -> Observation:
    """The observation that a correct store gives."""
    served = {level: is_available(level, trial.n, len(trial.failed)) for level in LEVELS}
    outcomes: dict[str, Outcome] = {level: "acknowledged" if each else "refused" for level, each in served.items()}
    return Observation(trial, "n1", outcomes, kinds={"redis/event": outcomes["quorum"]}, new_cluster=True, requests=100)


def evaluate_with_defaults(observations: list[Observation], ps: list[float], **more: Any) -> Evaluation:
    return evaluate(observations, ps, **{"unreached": [], "problems": [], **more})


def document_of(found: Evaluation, **more: Any) -> dict[str, Any]:
    run = {"command": "", "seed": 1, "fault": "kill", "simulated": False, "trials": 1, "seconds": 2.0}
    return build_document(found, **{**run, "unreached": [], "failover_s": None, **more})

"""How many examples a property test draws."""

from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers


def configure_hypothesis(*, repeat_examples: bool) -> None:
    """The default run repeats the same examples; other runs draw new ones. A stalled machine is not a failure."""
    settings.register_profile(
        "kvstore",
        deadline=None,
        suppress_health_check=[HealthCheck.too_slow],
        derandomize=repeat_examples,
        max_examples=25 if repeat_examples else 100,
    )
    settings.load_profile("kvstore")
    if repeat_examples:
        # Hypothesis parses every imported module for constants to try, and has no setting against it. That takes
        # seconds in each process, and makes the examples depend on which other tests have run.
        providers._get_local_constants = lambda: providers._local_constants


def examples(count: int) -> int:
    """`count` in runs that draw new examples. The default run repeats the same ones each time, and takes a quarter."""
    return count // 4 if settings.default.derandomize else count

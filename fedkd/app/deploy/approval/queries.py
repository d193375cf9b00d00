"""Check that a job's queries are what its settings say, and of a kind that the policy accepts."""

from __future__ import annotations

from fedkd.app.scenario.config import AnyScenario, Scenario
from fedkd.app.tasks.classification.transfer import draw_augmented
from fedkd.errors import PolicyError
from fedkd.federation.privacy.config import QuerySource
from fedkd.federation.protocol.job import Job


def check_query_source(scenario: AnyScenario, accepted: QuerySource) -> None:
    """Raise :class:`PolicyError` if the coordinator has more say in the queries than accepted."""
    # The coordinator can put any text in a pool, as in a transfer set of its own.
    sampling = None if scenario.plan.data.transfer.pool else scenario.plan.sampling
    if accepted == "any" or (sampling and (accepted == "synthetic" or not sampling.statistic)):
        return
    origin = "a generator that the server chooses" if sampling else "the coordinator"
    raise PolicyError(
        f"The job's queries come from {origin}, but the client's $key is $value.",
        key="approval.queries",
        value=accepted,
        hint=f"Ask the coordinator for a job with `data.transfer.from = '{accepted}'` and no "
        "`data.transfer.pool`.",
    )


def check_augmented(scenario: AnyScenario, job: Job) -> None:
    """Regenerate the augmented samples of each seed, and refuse a job that has any others.

    Operators review the original samples only, and only those form the open-set background.

    Raises:
        PolicyError: If a sample that the job calls augmented is not.
    """
    for seed, public in job.public.items():
        if not public.num_augmented:
            continue
        num_original = len(public.transfer) - public.num_augmented
        original = public.transfer[:num_original]
        own = (
            draw_augmented(original, public.test, scenario, seed)
            if isinstance(scenario, Scenario)
            else None
        )
        if own is None or [*own.content_keys()] != [*public.transfer[num_original:].content_keys()]:
            raise PolicyError(
                "The job's $value augmented samples differ from those that this client derives "
                "from its transfer set.",
                value=public.num_augmented,
                code="forged_augmentation",
                hint="Check that the server runs the same version of fedkd, or ask for a job "
                "without `data.transfer.num_augmented`.",
            )

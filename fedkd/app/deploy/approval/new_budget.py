"""Start a privacy budget for a new cohort of people, once the operator has confirmed it.

The training and test files are compared with all earlier cohorts:

- Known and new IDs give a new budget, and jobs leave out every record of a known person.
- A few rows that equal earlier ones give one too. The operator sees them, and must delete any that
  are the same person. A row that has only gained columns still counts as equal.
- No new IDs, many equal rows or half of an earlier file give none, and the spending carries over.
  So does another ``group_column`` than before, with which earlier people cannot be recognized.
"""

from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from fedkd.app.deploy.approval.data_version import has_changed, load_settings, refresh_data
from fedkd.app.deploy.approval.declared_size import declare_sizes, rounded_sizes
from fedkd.app.deploy.approval.sample_keys import SampleKeys, read_samples
from fedkd.errors import Notice
from fedkd.federation.decision_entries import operator_identity
from fedkd.federation.deployment_settings import STATE_DIR
from fedkd.federation.privacy import budget
from fedkd.federation.privacy.cohorts import Cohort, compare_cohort, other_group_columns

_MAX_SHOWN = 50
_CARRIES_OVER = "If you go on, the spending of all earlier budgets counts toward the current one."


def start_new_budget(
    folder: Path, reason: str, confirm: Callable[[Sequence[str]], object], by: str = ""
) -> Notice:
    """Switch to the client's current data under a new privacy budget, and describe the outcome.

    Args:
        folder: The client's directory.
        reason: The operator's comment, for the ledger.
        confirm: Shows the operator what will happen, and raises unless they agree.
        by: The operator's name, which the ledger records with the operating system's user.

    Raises:
        DataError: If the client's data cannot be read.
    """
    state = folder / STATE_DIR
    settings = load_settings(folder)
    samples = read_samples(folder, settings)
    column = settings.data.group_column
    cohort = compare_cohort(state, samples.keys, samples.groups, column)
    sizes = rounded_sizes(settings, samples, cohort.known) if cohort.is_new else {}
    if others := other_group_columns(state, column):
        text = (
            f"Earlier budgets were spent with `data.group_column` {' and '.join(others)}, so their "
            "people cannot be recognized in this data. A new budget needs the same column as all "
            "earlier jobs. If you have just changed it, stop here and restore it."
        )
        confirm([Notice(text, code="other_group_column"), _CARRIES_OVER])
    else:
        confirm(list(_describe(samples, cohort, sizes, is_lost=budget.is_ledger_lost(state))))

    name, user = operator_identity(by)
    claim = "a cohort of other people" if cohort.is_new else "that the spending carries over"
    record = f"{name} (user {user}) confirmed {claim}. {reason}".strip()
    code = "ledger_lost" if budget.is_ledger_lost(state) else "budget_started"
    if not budget.start_new_budget(
        state, settings.name, record, samples.keys, samples.groups, column=column
    ):
        if has_changed(folder):  # Otherwise it keeps the teachers and open jobs that it paid for.
            refresh_data(folder)
        return Notice("All earlier spending still counts.", code="budget_carried_over")
    declare_sizes(folder, sizes)
    refresh_data(folder)
    return Notice("Started a new privacy budget with nothing spent.", code=code)


def _describe(
    samples: SampleKeys, cohort: Cohort, sizes: dict[str, int], *, is_lost: bool
) -> Iterator[str]:
    """Say what the operator is about to confirm."""
    if cohort.equal and samples.places:
        places = list(dict.fromkeys(samples.places[index] for index in cohort.equal))
        text = f"{len(places):,} samples equal earlier ones: {', '.join(places[:_MAX_SHOWN])}"
        text += ", ..." if len(places) > _MAX_SHOWN else "."
        yield Notice(text, code="equal_samples", places=places)
    if not cohort.is_new:
        yield (
            "This data cannot be told apart from an earlier cohort's, so it gets no new budget. To "
            "get one, stop here and keep only other people in the training and test files. To use "
            "the same people again, raise `epsilon` in policy.toml."
        )
        yield _CARRIES_OVER
        return
    if cohort.known:
        text = f"{len(cohort.known):,} samples have known IDs. Jobs will leave them out."
        yield Notice(text, code="known_people", count=len(cohort.known))
    for key, size in sizes.items():
        yield f"client.toml will declare `{key} = {size}`, which the coordinator sees."
    if is_lost:
        yield (
            "The ledger is missing, so earlier releases are not counted. If they used these "
            "samples, subtract their cost from `epsilon` in policy.toml."
        )
    yield (
        f"You confirm that {len(samples.keys) - len(cohort.known):,} samples are of people whom no "
        "earlier budget covered. Anyone who was would spend their budget twice."
    )

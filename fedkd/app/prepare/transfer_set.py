"""Augment a scenario's transfer set on request, and decide which of its samples to hold out."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import TypeVar

from fedkd.app.scenario.config import Scenario
from fedkd.data.federated_data import FederatedData, PublicSets
from fedkd.data.samples import Samples, concat_datasets
from fedkd.data.types.base import Inputs
from fedkd.errors import DataError, Notice, ScenarioError
from fedkd.federation.teacher_rounds import TeacherRounds
from fedkd.methods.transfer import augmented_samples, student_samples

OFF_DOMAIN_AUC = 0.9

_Data = TypeVar("_Data", FederatedData, PublicSets)


def augment_transfer_set(data: _Data, test: Inputs, scenario: Scenario, seed: int) -> _Data:
    """Append augmented samples to the transfer set, omitting duplicates and ``test`` samples.

    Args:
        data: The datasets of one seed, with the original transfer set.
        test: Inputs of the test set.
        scenario: The scenario, whose ``data.transfer.num_augmented`` limits the new samples.
        seed: Seed of the run.

    Returns:
        A copy of ``data`` with the new samples, if any, and with warnings about the transfer set.

    Raises:
        ScenarioError: If augmentation was requested, but the input type does not support it.
    """
    if data.is_sampled:
        return data
    if scenario.plan.secure_sum is not None:
        data = _omit_test_inputs(data, test)
    inputs: Inputs = data.transfer.inputs
    data = replace(data, warnings=(*data.warnings, *_check_domain(scenario, inputs, test)))
    if scenario.run.backend == "remote":  # Clients repeat the draw, and lack the test set.
        test = test[:0]
    augmented = draw_augmented(inputs, test, scenario, seed)
    if augmented is None:
        return data
    new = Samples.of(augmented)
    return replace(data, transfer=concat_datasets([data.transfer, new]), num_augmented=len(new))


def draw_augmented(inputs: Inputs, test: Inputs, scenario: Scenario, seed: int) -> Inputs | None:
    """Return a scenario's augmented samples, if any. Deployed clients repeat this to verify them.

    Args:
        inputs: The original transfer set.
        test: Inputs of the test set, which no new sample may duplicate.
        scenario: The scenario.
        seed: Seed of the run.

    Raises:
        ScenarioError: If the scenario asks to augment inputs that cannot be augmented.
    """
    count = scenario.plan.data.transfer.num_augmented
    if not count:
        return None
    held_out = student_samples(scenario.data, len(inputs), 0).held_out
    augmented = augmented_samples(inputs, count, seed, num_held_out=len(held_out), exclude=test)
    if augmented is None:
        message = f"$key is $value, but {inputs.name!r} inputs cannot be augmented. Remove it."
        raise ScenarioError(message, key="data.transfer.num_augmented", value=count)
    return augmented


def _omit_test_inputs(data: _Data, test: Inputs) -> _Data:
    """Drop transfer rows that equal a test row, even by chance, since masking clients refuse them.

    Two sums of predictions for the same input could be subtracted from each other.
    """
    taken = set(test.duplicate_keys())
    kept = [i for i, key in enumerate(data.transfer.inputs.duplicate_keys()) if key not in taken]
    count = len(data.transfer) - len(kept)
    if not count:
        return data
    message = f"With $key, the transfer set must omit {count} rows that equal a test row."
    if not kept:
        hint = "None would remain. Set `data.test_size = 0`, or turn off secure aggregation."
        raise ScenarioError(message, key="privacy.secure_aggregation", value=True, hint=hint)
    notice = Notice(
        message.replace("$key", "secure aggregation"),
        "transfer_overlap",
        shareable=True,
        count=count,
    )
    return replace(data, transfer=data.transfer.select(kept), warnings=(*data.warnings, notice))


def _check_domain(scenario: Scenario, transfer: Inputs, test: Inputs) -> Iterator[str]:
    """Warn if a separate transfer set is unlike the test texts."""
    if not scenario.plan.data.transfer.source:
        return
    from fedkd.data.domain_shift import domain_auc  # noqa: PLC0415  # imports scikit-learn

    auc = domain_auc(transfer.as_text(), test.as_text())
    if auc > OFF_DOMAIN_AUC:
        advice = "Add in-domain or more varied texts to `data.transfer.source`"
        tables = scenario.student, scenario.teacher, *scenario.teacher.override
        if any(table.model == "bow" for table in tables):
            advice += ", or give teachers and student `model = 'encoder'` with the same `name`"
        text = (
            f"The transfer set is off-domain: a classifier tells it from the test texts with AUC "
            f"{auc:.2f}. This matters if the student trails the teacher ensemble. {advice}."
        )
        yield Notice(text, code="off_domain_transfer_set", shareable=True, auc=auc)


def check_samples_per_round(rounds: TeacherRounds, num_transfer: int) -> None:
    """Raise :class:`DataError` if the transfer set is too small to give each round new samples."""
    if rounds.samples_per_round is None:
        return
    if rounds.count * rounds.num_queries(num_transfer) > num_transfer:
        limit = num_transfer // rounds.count
        raise DataError(
            f"$key is $value, but {rounds.count} rounds share {num_transfer} transfer samples.",
            key="algorithm.samples_per_round",
            value=rounds.samples_per_round,
            hint=f"Set it to at most {limit}." if limit else "Use fewer rounds.",
        )

"""Augment a scenario's transfer set, and choose the samples that students train and validate on.

The transfer set is ordered: validation samples, other originals, held-out samples (only without a
test set) and augmented samples. These derive from the second group alone, so nothing leaks.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import TypeVar

import numpy as np

from fedkd._utils.arrays import Int64Array
from fedkd._utils.seeds import make_rng
from fedkd.aggregation.chunks import iter_chunks, weighted_sum
from fedkd.aggregation.ensemble import Ensemble
from fedkd.aggregation.open_set import known_samples
from fedkd.app.scenario.config import Scenario
from fedkd.data.augmentation import domain_auc, select_per_class
from fedkd.data.federation import Federation, PublicSets
from fedkd.data.samples import Samples, concat_datasets
from fedkd.data.transfer import held_out_start
from fedkd.data.types.base import Inputs
from fedkd.errors import Notice, ScenarioError
from fedkd.federation.privacy.config import PrivacyOverride, PrivacyPolicy
from fedkd.models import MODELS
from fedkd.models.training.trainer import MIN_VALIDATION_SAMPLES

AUGMENTATION_RATIO, MAX_AUGMENTED = 4, 8000
MAX_AUGMENTED_CLIENTS = 100  # every client predicts and uploads the extra samples
MAX_VALIDATION_SAMPLES = 500
OFF_DOMAIN_AUC = 0.9

_Data = TypeVar("_Data", Federation, PublicSets)


@dataclass(frozen=True)
class StudentSamples:
    """The roles of the transfer samples in student training.

    Attributes:
        num_val: Number of leading samples reserved for validation, or 0 to split at random.
        held_out: Samples that stand in for a missing test set.
        num_selected: Number of samples to select, or None to use all.
    """

    num_val: int = 0
    held_out: range = range(0)
    num_selected: int | None = None

    @classmethod
    def of(cls, scenario: Scenario, num_transfer: int, num_augmented: int) -> StudentSamples:
        """Assign the roles for ``num_transfer`` samples, including ``num_augmented`` at the end."""
        stop = num_transfer - num_augmented
        start = stop if scenario.data.has_test_set else held_out_start(stop)
        # Not the student's validation_fraction: releases must stay valid for any other student.
        num_val = max(start // 20, min(MIN_VALIDATION_SAMPLES, start // 4))
        selected = scenario.data.transfer.num_selected
        num_val = min(num_val, MAX_VALIDATION_SAMPLES) if num_augmented or selected else 0
        return cls(num_val, range(start, stop), selected)

    def split(self, predictions: Ensemble) -> tuple[Int64Array, Int64Array]:
        """Return the indices to fit on and those reserved for validation, all with predictions."""
        usable = predictions.read_mask(slice(0, predictions.num_samples)).any(axis=0)
        indices = np.setdiff1d(np.flatnonzero(usable & known_samples(predictions)), self.held_out)
        train, val = indices[indices >= self.num_val], indices[indices < self.num_val]
        if self.num_selected is not None:
            chunks = iter_chunks(predictions, "size", normalize=False)
            odds = np.concatenate([weighted_sum(weights, probs) for probs, weights in chunks])
            train = train[select_per_class(odds[train], self.num_selected)]
        return train, val


def check_transfer(scenario: Scenario) -> None:
    """Raise :class:`ScenarioError` if augmentation or selection is set where it cannot work."""
    for key, conflict in _conflicts(scenario).items():
        if value := getattr(scenario.data.transfer, key):
            message = f"$key is $value, but it does not work with {conflict}. Remove it."
            raise ScenarioError(message, key=f"data.transfer.{key}", value=value)


def _conflicts(scenario: Scenario) -> dict[str, str]:
    """Map the keys of ``data.transfer`` that cannot be used to the reason."""
    if scenario.rounds and scenario.rounds.count > 1 and scenario.rounds.samples_per_round:
        return dict.fromkeys(("num_augmented", "num_selected"), "`rounds.samples_per_round`")
    if "predictions" in _teacher_models(scenario):
        return {"num_augmented": "a predictions file as a teacher"}
    if any(getattr(method, "splitter", None) == "oracle" for method in scenario.method):
        return {"num_augmented": "the 'oracle' splitter, which needs labeled transfer samples"}
    return {}


def augment_transfer_set(data: _Data, test: Inputs, scenario: Scenario, seed: int) -> _Data:
    """Append augmented samples to the transfer set, omitting duplicates and ``test`` samples."""
    inputs: Inputs = data.transfer.inputs
    count = scenario.data.transfer.num_augmented
    data = replace(data, warnings=(*data.warnings, *_check_domain(scenario, inputs, test)))
    if count is None and _has_cheap_queries(scenario) and not _conflicts(scenario):
        count = min(AUGMENTATION_RATIO * len(inputs), MAX_AUGMENTED)
    if not count:
        return data
    roles = StudentSamples.of(scenario, len(inputs) + count, count)
    sources, rng = inputs[roles.num_val : roles.held_out.start], make_rng(seed, "", 0, "augment")
    if (augmented := sources.augment(count, rng)) is None:
        if scenario.data.transfer.num_augmented:
            message = f"$key is $value, but {inputs.name!r} inputs cannot be augmented. Remove it."
            raise ScenarioError(message, key="data.transfer.num_augmented", value=count)
        return data
    unique = {key: index for index, key in enumerate(augmented.duplicate_keys())}
    taken = {*inputs.duplicate_keys(), *test.duplicate_keys()}
    new = Samples.of(augmented[[index for key, index in unique.items() if key not in taken]])
    return replace(data, transfer=concat_datasets([data.transfer, new]), num_augmented=len(new))


def _teacher_models(scenario: Scenario) -> set[str]:
    return {table.model for table in (scenario.teacher, *scenario.teacher.override) if table.model}


def _has_cheap_queries(scenario: Scenario) -> bool:
    """Whether more queries cost little time and no money, privacy budget or quota."""
    if scenario.clients.count > MAX_AUGMENTED_CLIENTS:
        return False
    if privacy := scenario.privacy:
        policies: list[PrivacyPolicy | PrivacyOverride] = [privacy, *privacy.override]
        for policy in policies:
            if policy.max_queries or (policy.mechanism and policy.mechanism.resolve().unit):
                return False
        if privacy.max_bytes:
            return False
    one_shot = scenario.rounds is None or scenario.rounds.count == 1
    kinds = map(MODELS.find, _teacher_models(scenario))
    return one_shot and all(kind and kind.cheap_queries for kind in kinds)


def _check_domain(scenario: Scenario, transfer: Inputs, test: Inputs) -> Iterator[str]:
    """Warn if a separate transfer set is unlike the test texts. Both are public."""
    auc = domain_auc(transfer.as_text(), test.as_text()) if scenario.data.transfer.source else 0.5
    if auc > OFF_DOMAIN_AUC:
        advice = "Add in-domain or more varied texts to `data.transfer.source`"
        if "bow" in {scenario.student.model, *_teacher_models(scenario)}:
            advice += ", or give teachers and student `model = 'encoder'` with the same `name`"
        text = (
            f"The transfer set is off-domain: a classifier tells it from the test texts with AUC "
            f"{auc:.2f}. This matters if the student trails the teacher ensemble. {advice}."
        )
        yield Notice(text, code="off_domain_transfer_set", auc=auc)

"""PATE within a client: noisy voting by sub-teachers (Papernot et al., ICLR 2017 and 2018).

Proof. Samples are assigned to sub-teachers by a hash of their group, or else of their content, so
adding or removing one record (the privacy unit) changes one sub-teacher and at most one vote per
query. The vote counts have L2 sensitivity √2: a vote moves between classes, or an abstaining
sub-teacher starts to vote. GNMax adds Gaussian noise with standard deviation σ to each count and
releases the argmax, which is post-processing. Each query is therefore one Gaussian event with noise
multiplier σ/√2.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Sequence
from typing import Annotated, Any, Literal

import numpy as np
from pydantic import Field

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd.data.types import to_inputs
from fedkd.errors import PolicyError
from fedkd.federation.privacy.accountant import PrivacyEvent
from fedkd.federation.privacy.keystream import NoiseStream
from fedkd.federation.privacy.mechanisms.base import OutputPerturbation, TeacherSetup
from fedkd.federation.privacy.people import missing_groups_error
from fedkd.models import classifier, parse_model
from fedkd.models.determinism import single_thread
from fedkd.models.training import trainer


class PATE(OutputPerturbation):
    """Release the noisy plurality vote of sub-teachers trained on disjoint shards (GNMax)."""

    name: Literal["pate"] = "pate"
    num_teachers: Annotated[int, Field(ge=2)] = Field(
        50, description="Number of sub-teachers, each trained on one shard of the client's data."
    )

    unit = "record"
    protects_people = True
    protection = "noisy-labels"
    description = "as noisy plurality votes of sub-teachers"
    rationale = "noisy voting by sub-teachers on disjoint shards; each prediction consumes budget"

    @property
    def min_train_samples(self) -> int:
        """Minimum number of private samples: one per sub-teacher."""
        return self.num_teachers

    def event(self, num_samples: int, num_classes: int) -> PrivacyEvent:
        """Return the data-independent privacy event for ``num_samples`` noisy votes."""
        return PrivacyEvent("gaussian", self.scale / math.sqrt(2), num_samples)

    def apply(self, probs: Float64Array, stream: NoiseStream) -> Float64Array:
        """Return the one-hot noisy argmax of vote fractions, shape (num_samples, num_classes)."""
        counts = np.rint(probs * self.num_teachers) + self.scale * stream.normal(probs.shape)
        return np.asarray(np.eye(probs.shape[1])[counts.argmax(axis=1)])

    def fit_teacher(
        self, setup: TeacherSetup, inputs: Sequence[Any], label: Int64Array, public: Sequence[str]
    ) -> bool:
        """Train and save one PATE teacher per data shard. Those without data stay untrained.

        Args:
            setup: Model settings, privacy budget and output directory.
            inputs: The client's private samples.
            label: Their class indices, shape (num_samples,).
            public: Samples of the transfer set.
        """
        model = parse_model(setup.model, "teacher")
        if setup.unit == "person" and len(setup.groups) != len(label):
            raise missing_groups_error()
        shard_ids = assign_shards(inputs, self.num_teachers, setup.seed, setup.groups)
        for index in range(self.num_teachers):
            indices = np.flatnonzero(shard_ids == index)
            shard = to_inputs(inputs)[indices] or public[:1]
            with single_thread():
                teacher = setup.build(public, fit_inputs=shard)
                if len(indices):
                    loss = trainer.hard_label_loss(label[indices])
                    trainer.fit(
                        teacher,
                        shard,
                        loss,
                        model,
                        seed=setup.seed,
                        groups=_shard_groups(setup, indices),
                    )
            teacher.save(setup.folder / "teacher" / f"{index:04d}", setup.class_names)
        return True

    def validation_indices(self, setup: TeacherSetup, inputs: Sequence[Any]) -> Int64Array:
        """Return the indices of the validation samples of all sub-teachers."""
        model = parse_model(setup.model, "teacher")
        shard_ids = assign_shards(inputs, self.num_teachers, setup.seed, setup.groups)
        shards = [np.flatnonzero(shard_ids == index) for index in range(self.num_teachers)]
        return np.concatenate(
            [
                shard[
                    trainer.validation_indices(
                        len(shard), model, setup.seed, _shard_groups(setup, shard)
                    )
                ]
                for shard in shards
            ]
        )

    def predict_ensemble(self, setup: TeacherSetup, inputs: Sequence[Any]) -> Float64Array:
        """Return the sub-teachers' noise-free vote fractions, shape (num_samples, num_classes)."""
        folders = sorted((setup.folder / "teacher").glob("[0-9]*"))
        if len(folders) != self.num_teachers:
            raise PolicyError(
                f"Found {len(folders)} trained sub-teachers, which does not match $key.",
                key="mechanism.num_teachers",
                hint="Delete teacher/ and teacher.json to retrain. New predictions consume budget.",
            )
        votes = np.zeros((len(inputs), len(setup.class_names)))
        for folder in folders:
            teacher = classifier.load_classifier(folder, cache_dir=setup.cache_dir)
            probs = trainer.predict_proba(teacher, inputs)
            decided = np.flatnonzero(np.ptp(probs, axis=1))  # A uniform prediction abstains.
            votes[decided, probs[decided].argmax(axis=1)] += 1
        return votes / self.num_teachers


def _shard_groups(setup: TeacherSetup, indices: Int64Array) -> list[str]:
    return [setup.groups[index] for index in indices] if setup.groups else []


def assign_shards(
    inputs: Sequence[Any], num_teachers: int, seed: int, groups: Sequence[str] = ()
) -> Int64Array:
    """Assign each sample to a sub-teacher by hashing, independently of all other samples.

    Args:
        inputs: The client's private samples.
        num_teachers: Number of shards.
        seed: Salt of the hash.
        groups: The ID of each sample's person, if any. A person's samples share a shard.

    Returns:
        The index of each sample's shard, shape (num_samples,).
    """
    keys = groups or to_inputs(inputs).content_keys()
    hashes = (hashlib.sha256(f"{seed}\x1f{key}".encode()).digest()[:8] for key in keys)
    return np.array([int.from_bytes(value, "big") % num_teachers for value in hashes], np.int64)

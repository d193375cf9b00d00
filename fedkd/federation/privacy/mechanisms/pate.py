"""PATE within a client: noisy voting by sub-teachers (Papernot et al., ICLR 2017 and 2018).

Proof. Samples are assigned to sub-teachers by a hash of their group, or else of their content, so
adding or removing one record, or one person, changes one sub-teacher and at most one vote per
query. The vote counts have L2 sensitivity √2: a vote moves between classes, or an abstaining
sub-teacher starts to vote. GNMax adds Gaussian noise with standard deviation σ to each count and
releases the argmax, which is post-processing. Each query is therefore one Gaussian event with noise
multiplier σ/√2.

This holds for any learning algorithm that sees only its own shard and public samples. A failure is
one more outcome of that algorithm: the sub-teacher abstains, and only the local log says so.
"""

import hashlib
import logging
import math
import shutil
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated, Any, Literal

import numpy as np
from pydantic import Field

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd._utils.disk import (
    raise_if_disk_full,
)
from fedkd._utils.files import write_text
from fedkd._utils.gradient_steps import UNKNOWN, count_steps
from fedkd.data.samples import Samples
from fedkd.data.types import to_inputs
from fedkd.errors import ModelError, PolicyError
from fedkd.federation.privacy.accountant import PrivacyEvent
from fedkd.federation.privacy.keystream import NoiseStream
from fedkd.federation.privacy.mechanisms.base import OutputPerturbation, SharesBudget, TeacherSetup
from fedkd.federation.privacy.people import missing_groups_error
from fedkd.models import Classifier, is_trainable, parse_model, parse_teacher, saved_classifier
from fedkd.models.base import EstimatorModel
from fedkd.models.determinism import single_thread
from fedkd.models.training import trainer
from fedkd.models.training.divergence import DIVERGED

ABSTAINS_FILE = "abstains"  # in the directory of a sub-teacher, instead of a model
MAX_TEACHERS = 1000  # Vote fractions are cached in float16, which must keep the counts exact.


class PATE(OutputPerturbation, SharesBudget):
    """Release the noisy plurality vote of sub-teachers trained on disjoint shards (GNMax)."""

    name: Literal["pate"] = "pate"
    num_teachers: Annotated[int, Field(ge=2, le=MAX_TEACHERS)] = Field(
        50, description="Number of sub-teachers, each trained on one shard of the client's data."
    )

    unit = "record"
    protects_people = True
    fits_estimators = True
    stricter_if_smaller = ("statistics_cost",)
    protection = "noisy-labels"
    description = "as noisy plurality votes of sub-teachers"
    rationale = "noisy voting by sub-teachers on disjoint shards; each prediction consumes budget"

    @property
    def min_train_samples(self) -> int:
        """Minimum number of private samples: one per sub-teacher."""
        return self.num_teachers

    def event(self, num_samples: int, num_classes: int) -> PrivacyEvent:
        """Return the data-independent privacy event for ``num_samples`` noisy votes."""
        return self.teacher_event(num_samples)

    def teacher_event(self, num_queries: int) -> PrivacyEvent:
        """Return the cost of the noisy votes, since training has none."""
        return PrivacyEvent("gaussian", self.scale / math.sqrt(2), num_queries)

    def apply(self, probs: Float64Array, stream: NoiseStream) -> Float64Array:
        """Return the one-hot noisy argmax of vote fractions, shape (num_samples, num_classes)."""
        counts = np.rint(probs * self.num_teachers) + self.scale * stream.normal(probs.shape)
        return np.asarray(np.eye(probs.shape[1])[counts.argmax(axis=1)])

    def fit_teacher(
        self, setup: TeacherSetup, inputs: Sequence[Any], label: Int64Array, public: Sequence[str]
    ) -> bool:
        """Train and save one sub-teacher per shard. One without data, or that fails, abstains.

        Args:
            setup: Model settings, privacy budget and output directory.
            inputs: The client's private samples.
            label: Their class indices, shape (num_samples,).
            public: Samples of the transfer set.

        Raises:
            PolicyError: If people are the privacy unit, but the samples have no IDs.
            ModelError: If the model does not work even on public samples.
        """
        if setup.unit == "person" and len(setup.groups) != len(label):
            raise missing_groups_error()
        model = parse_teacher(setup.model, "teacher")
        # Invalid settings must fail here, where it reveals nothing, and not make all abstain.
        if isinstance(model, EstimatorModel):
            model.check_files()
        else:
            setup.build(public, fit_inputs=public[:1])
        setup.on_start()
        samples = Samples.of(to_inputs(inputs), label, setup.groups)
        shard_ids = assign_shards(inputs, self.num_teachers, setup.seed, setup.groups)
        for index in range(self.num_teachers):
            folder = setup.folder / "teacher" / f"{index:04d}"
            shutil.rmtree(folder, ignore_errors=True)
            shard = samples.select(np.flatnonzero(shard_ids == index))
            is_saved = False
            if len(shard):
                # Whether an estimator can be saved depends on what it has learned from the shard.
                with _abstaining_on_error(folder), single_thread():
                    model.save_trained(_fit_shard(setup, shard, public), folder, setup.class_names)
                    is_saved = True
            if not is_saved:
                write_text(folder / ABSTAINS_FILE, "")
        return True

    def validation_indices(self, setup: TeacherSetup, inputs: Sequence[Any]) -> Int64Array:
        """Return the indices of the validation samples of all sub-teachers."""
        if not is_trainable(setup.model.model):
            return np.empty(0, np.int64)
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
        """Return the sub-teachers' noise-free vote fractions, shape (num_samples, num_classes).

        Raises:
            PolicyError: If the number of trained sub-teachers is not ``num_teachers``.
        """
        folders = sorted((setup.folder / "teacher").glob("[0-9]*"))
        if len(folders) != self.num_teachers:
            raise PolicyError(
                f"Found {len(folders)} trained sub-teachers, which does not match $key.",
                key="mechanism.num_teachers",
                hint="Delete teacher/ and teacher.json to retrain. New predictions consume budget.",
            )
        model = parse_teacher(setup.model, "teacher")
        votes = np.zeros((len(inputs), len(setup.class_names)))
        for folder in folders:
            if (folder / ABSTAINS_FILE).is_file():
                continue
            with _abstaining_on_error(folder):
                teacher = saved_classifier.load_trained(folder, model, setup.cache_dir)
                probs = trainer.predict_proba(teacher, inputs)
                decided = np.flatnonzero(np.ptp(probs, axis=1) > 0)  # neither uniform nor NaN
                votes[decided, probs[decided].argmax(axis=1)] += 1
        return votes / self.num_teachers


def _fit_shard(setup: TeacherSetup, shard: Samples, public: Sequence[Any]) -> Classifier:
    """Train a sub-teacher, with preprocessing from the public samples or from its own shard."""
    model = parse_teacher(setup.model, "teacher")
    if isinstance(model, EstimatorModel):
        num_classes = len(setup.class_names)
        count_steps(UNKNOWN)
        return model.fit(
            shard.inputs,
            shard.label,
            num_classes,
            public=public,
            seed=setup.seed,
            class_names=setup.class_names,
        )
    teacher = setup.build(public, fit_inputs=shard.inputs)
    loss = trainer.hard_label_loss(shard.label)
    settings = parse_model(setup.model, "teacher")
    trainer.fit(teacher, shard.inputs, loss, settings, seed=setup.seed, groups=shard.group)
    return teacher


@contextmanager
def _abstaining_on_error(folder: Path) -> Iterator[None]:
    """Swallow a sub-teacher's error, since a refusal would describe its shard without noise."""
    try:
        yield
    except OSError:  # A full disk does not depend on the shard, and a retry can succeed.
        raise
    except Exception as error:  # Estimators and plugins raise any type.
        raise_if_disk_full(error)
        # Only a simulation checks for divergence, and there it must stop the run. Whether the
        # checkpoint below LoRA adapters has been replaced does not depend on the shard.
        if isinstance(error, ModelError) and error.code in (DIVERGED, "adapter_mismatch"):
            raise
        logging.getLogger(__name__).warning("Sub-teacher %s abstains: %s", folder.name, error)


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

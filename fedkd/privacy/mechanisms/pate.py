"""PATE within a client: noisy voting by sub-teachers (Papernot et al., ICLR 2017 and 2018).

Proof. Samples are assigned to sub-teachers by a hash of their text, so adding or removing one
record (the privacy unit) changes one sub-teacher and at most one vote per query. The vote counts
have L2 sensitivity √2: a vote moves between classes, or an abstaining sub-teacher starts to vote.
GNMax adds Gaussian noise with standard deviation σ to each count and releases the argmax, which is
post-processing. Each query is therefore one Gaussian event with noise multiplier σ/√2.

The data-dependent epsilon (Papernot et al., 2018, Theorem 6 and Proposition 7) is smaller when
votes agree. It is computed from private votes, so it is NOT PUBLISHABLE and stays on the client.
"""

from __future__ import annotations

import hashlib
import json
import math
from collections.abc import Sequence
from typing import Annotated, Literal

import numpy as np
from pydantic import Field
from scipy import special

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd._utils.files import write_text
from fedkd.errors import PolicyError
from fedkd.inputs import to_inputs
from fedkd.models import classifier, parse_model
from fedkd.models.determinism import single_thread
from fedkd.privacy.accountant import PrivacyEvent
from fedkd.privacy.keystream import NoiseStream
from fedkd.privacy.mechanisms.base import OutputPerturbation, TeacherSetup
from fedkd.scenario.base import PositiveFloat
from fedkd.training import trainer

DATA_DEPENDENT_FILE = "not-publishable.json"


class PATE(OutputPerturbation):
    """Release the noisy plurality vote of sub-teachers trained on disjoint shards (GNMax)."""

    name: Literal["pate"] = "pate"
    noise_scale: PositiveFloat | None = Field(
        None, description="Standard deviation of the vote noise. If unset, calibrated to epsilon."
    )
    num_teachers: Annotated[int, Field(ge=2)] = Field(
        50, description="Number of sub-teachers, each trained on one shard of the client's data."
    )

    unit = "record"
    protection = "noisy-labels"
    description = "as noisy plurality votes of sub-teachers"
    rationale = "noisy voting by sub-teachers on disjoint shards; each prediction consumes budget"
    disclaimer = "PATE's data-dependent epsilon is not publishable and stays on the client."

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
        winners: Float64Array = np.eye(probs.shape[1])[counts.argmax(axis=1)]
        return winners

    def fit_teacher(
        self, setup: TeacherSetup, texts: Sequence[str], label: Int64Array, public: Sequence[str]
    ) -> bool:
        """Train and save one PATE teacher per data shard. Those without data stay untrained."""
        model = parse_model(setup.model, "teacher")
        shard_ids = assign_shards(texts, self.num_teachers, setup.seed)
        for index in range(self.num_teachers):
            indices = np.flatnonzero(shard_ids == index)
            shard = to_inputs(texts)[indices] or public[:1]
            with single_thread():
                teacher = setup.build(public, fit_inputs=shard)
                if len(indices):
                    loss = trainer.hard_label_loss(label[indices])
                    trainer.fit(teacher, shard, loss, model, seed=setup.seed)
            teacher.save(setup.folder / "teacher" / f"{index:04d}", setup.class_names)
        return True

    def validation_indices(self, setup: TeacherSetup, texts: Sequence[str]) -> Int64Array:
        """Return the indices of the validation samples of all sub-teachers."""
        model = parse_model(setup.model, "teacher")
        shard_ids = assign_shards(texts, self.num_teachers, setup.seed)
        shards = [np.flatnonzero(shard_ids == index) for index in range(self.num_teachers)]
        return np.concatenate(
            [shard[trainer.validation_indices(len(shard), model, setup.seed)] for shard in shards]
        )

    def predict_ensemble(self, setup: TeacherSetup, texts: Sequence[str]) -> Float64Array:
        """Return the sub-teachers' noise-free vote fractions, shape (num_samples, num_classes)."""
        folders = sorted((setup.folder / "teacher").glob("[0-9]*"))
        if len(folders) != self.num_teachers:
            raise PolicyError(
                f"Found {len(folders)} trained sub-teachers, which does not match $key.",
                key="mechanism.num_teachers",
                hint="Delete teacher/ and teacher.json to retrain. New predictions consume budget.",
            )
        votes = np.zeros((len(texts), len(setup.class_names)))
        for folder in folders:
            teacher = classifier.load_classifier(folder, cache_dir=setup.cache_dir)
            probs = trainer.predict_proba(teacher, texts)
            decided = np.flatnonzero(np.ptp(probs, axis=1))  # A uniform prediction abstains.
            votes[decided, probs[decided].argmax(axis=1)] += 1
        self._save_data_dependent_epsilon(setup, votes)
        return votes / self.num_teachers

    def _save_data_dependent_epsilon(self, setup: TeacherSetup, votes: Float64Array) -> None:
        if self.noise_scale is None:
            return
        note = {
            "warning": "computed from private votes: NOT PUBLISHABLE",
            "num_samples": len(votes),
            "delta": setup.delta,
            "data_dependent_epsilon": data_dependent_epsilon(votes, self.noise_scale, setup.delta),
        }
        write_text(setup.folder / DATA_DEPENDENT_FILE, json.dumps(note) + "\n")


def assign_shards(texts: Sequence[str], num_teachers: int, seed: int) -> Int64Array:
    """Assign each text to a sub-teacher by hashing, independently of all other texts."""
    keys = to_inputs(texts).content_keys()
    hashes = (hashlib.sha256(f"{seed}\x1f{key}".encode()).digest()[:8] for key in keys)
    return np.array([int.from_bytes(value, "big") % num_teachers for value in hashes], np.int64)


def compute_log_q(votes: Float64Array, noise: float) -> float:
    """Bound the log probability that noise changes the argmax of ``votes``, shape (num_classes,).

    Proposition 7 of Papernot et al. (2018): q ≤ Σ_{i≠i*} ½ erfc((n_{i*} − n_i)/(2σ)).
    """
    if len(votes) < 2:
        return -math.inf
    winner = int(votes.argmax())
    gaps = np.delete(votes[winner] - votes, winner)
    # ½ erfc(x/2σ) is the normal tail beyond x/(√2 σ).
    bound = float(special.logsumexp(special.log_ndtr(-gaps / (math.sqrt(2) * noise))))
    return min(bound, math.log1p(-1 / len(votes)))


def data_dependent_rdp(log_q: float, noise: float, orders: Float64Array) -> Float64Array:
    """Return the data-dependent Rényi DP of one query at each of ``orders`` (all above 1).

    Theorem 6 of Papernot et al. 2018 with the orders of its Proposition 10 (μ2 = σ√(ln 1/q),
    μ1 = μ2 + 1); never above the data-independent λ/σ². NOT PUBLISHABLE: it depends on the votes.
    """
    variance = noise**2
    worst_case: Float64Array = orders / variance
    if log_q == -math.inf:
        return np.zeros_like(worst_case)
    mu2 = math.sqrt(variance * -log_q)
    mu1 = mu2 + 1
    usable = (orders < mu1) & (mu2 > 1)
    rdp1, rdp2 = mu1 / variance, mu2 / variance
    if mu2 <= 1 or not usable.any() or -log_q <= rdp2:
        return worst_case
    limit = (mu2 - 1) * rdp2 - mu2 * (math.log1p(1 / (mu1 - 1)) + math.log1p(1 / (mu2 - 1)))
    if log_q > limit:
        return worst_case
    log_p = _log1mexp(log_q)
    log_a = (orders - 1) * (log_p - _log1mexp((log_q + rdp2) * (1 - 1 / mu2)))
    log_b = (orders - 1) * (rdp1 - log_q / (mu1 - 1))
    curve = np.logaddexp(log_p + log_a, log_q + log_b) / (orders - 1)
    return np.where(usable, np.minimum(worst_case, curve), worst_case)


def data_dependent_epsilon(votes: Float64Array, noise: float, delta: float) -> float:
    """Return the data-dependent epsilon of GNMax on ``votes``, shape (num_samples, num_classes).

    NOT PUBLISHABLE: releasing this value would require a smooth sensitivity analysis.
    """
    orders = np.concatenate([np.arange(2, 64, 0.5), 2.0 ** np.arange(6, 13)])
    total = np.zeros_like(orders)
    for row in votes:
        total += data_dependent_rdp(compute_log_q(row, noise), noise, orders)
    return float((total + math.log(1 / delta) / (orders - 1)).min())


def _log1mexp(x: float) -> float:
    """Return ln(1 − e^x) for x below 0."""
    return math.log(-math.expm1(x)) if x > -math.log(2) else math.log1p(-math.exp(x))

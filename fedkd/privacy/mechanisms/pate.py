"""Local PATE (Papernot et al., ICLR 2017 and 2018): sub-teachers vote, and the votes are noised.

Proof. The client deals its rows to T sub-teachers by a hash of their text, so that adding or
removing one record changes one sub-teacher, and with it at most one vote of a query. Each query
releases the label with the most votes after Gaussian noise of deviation σ on every count (GNMax);
the label is post-processing of the noisy counts.
Sensitivity: √2 in Euclidean norm, where a vote moves from one label to another; 1 where a
sub-teacher that preferred no label, for want of rows, comes to prefer one. Event: Gaussian of
deviation σ/√2 in units of that, once a query. Unit: one training record of the client.
The data-dependent figure (Theorem 6 and Proposition 7 of Papernot et al. 2018) is smaller where
the votes agree, but is itself computed from private votes: it is NOT PUBLISHABLE, and stays in the
client's folder.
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
from fedkd.errors import PolicyError, expected
from fedkd.models import classifier, parse_model
from fedkd.models.determinism import single_thread
from fedkd.privacy.accountant import PrivacyEvent
from fedkd.privacy.keystream import NoiseStream
from fedkd.privacy.mechanisms.base import OutputPerturbation, TeacherSetup
from fedkd.scenario.base import PositiveFloat
from fedkd.training import trainer

DATA_DEPENDENT_FILE = "not-publishable.json"


class PATE(OutputPerturbation):
    """The noisy winner of a vote of sub-teachers that share no record (GNMax)."""

    name: Literal["pate"] = "pate"
    noise_scale: PositiveFloat | None = Field(
        None, description="deviation, in votes; calibrated to the budget when absent"
    )
    num_teachers: Annotated[int, Field(ge=2)] = Field(
        50, description="sub-teachers inside the client"
    )

    unit = "record"
    protection = "noisy-labels"
    description = "as noisy winners of sub-teachers' votes"
    rationale = "noisy votes of sub-teachers that share no record; every answer costs"
    disclaimer = "The data-dependent epsilon of the votes is not publishable and never leaves."

    @property
    def min_train_samples(self) -> int:
        """One row for each sub-teacher; those without any would not vote."""
        return self.num_teachers

    def event(self, num_samples: int, num_classes: int) -> PrivacyEvent:
        """Return what ``num_samples`` noisy votes cost, whatever the votes were."""
        return PrivacyEvent("gaussian", self.scale / math.sqrt(2), num_samples)

    def apply(self, probs: Float64Array, stream: NoiseStream) -> Float64Array:
        """Return each row's noisy winner, one-hot (rows, labels), of vote shares (rows, labels)."""
        counts = np.rint(probs * self.num_teachers) + self.scale * stream.normal(probs.shape)
        winners: Float64Array = np.eye(probs.shape[1])[counts.argmax(axis=1)]
        return winners

    def fit_teacher(
        self, setup: TeacherSetup, texts: Sequence[str], label: Int64Array, public: Sequence[str]
    ) -> bool:
        """Train every sub-teacher on its own shard; one without rows stays as it was built."""
        model = parse_model(setup.model, "teacher")
        owner = assign_shards(texts, self.num_teachers, setup.seed)
        for number in range(self.num_teachers):
            rows = np.flatnonzero(owner == number)
            shard = [texts[int(row)] for row in rows] or list(public[:1])
            with single_thread():
                voter = model.build(
                    len(setup.class_names),
                    seed=setup.seed,
                    public_texts=public,
                    fit_texts=shard,
                    cache_dir=setup.cache_dir,
                )
                if len(rows):
                    loss = trainer.hard_label_loss(label[rows])
                    trainer.fit(voter, shard, loss, model, seed=setup.seed)
            voter.save(setup.folder / "teacher" / f"{number:04d}", setup.class_names)
        return True

    def validation_indices(self, setup: TeacherSetup, texts: Sequence[str]) -> Int64Array:
        """Return the rows that each sub-teacher held out of its own."""
        model, owner = (
            parse_model(setup.model, "teacher"),
            assign_shards(texts, self.num_teachers, setup.seed),
        )
        rows = [np.flatnonzero(owner == number) for number in range(self.num_teachers)]
        return np.concatenate(
            [own[trainer.validation_indices(len(own), model, setup.seed)] for own in rows]
        )

    def predict_ensemble(self, setup: TeacherSetup, texts: Sequence[str]) -> Float64Array:
        """Return the sub-teachers' shares of votes (texts, labels), without noise.

        Raises:
            PolicyError: the teachers at hand are not as many as the policy says.
        """
        folders = sorted((setup.folder / "teacher").glob("[0-9]*"))
        if len(folders) != self.num_teachers:
            raise PolicyError(
                expected(
                    "sub-teachers",
                    len(folders),
                    "be as many as the policy says",
                    "removing teacher/ and teacher.json: the next answers are paid for",
                )
            )
        votes = np.zeros((len(texts), len(setup.class_names)))
        for folder in folders:
            voter = classifier.load_classifier(folder, cache_dir=setup.cache_dir)
            probs = trainer.predict_proba(voter, texts)
            decided = np.flatnonzero(np.ptp(probs, axis=1))  # no vote without a preference
            votes[decided, probs[decided].argmax(axis=1)] += 1
        self._note_dependent_epsilon(setup, votes)
        shares: Float64Array = votes / self.num_teachers
        return shares

    def _note_dependent_epsilon(self, setup: TeacherSetup, votes: Float64Array) -> None:
        """Leave the data-dependent epsilon in the client's folder, for its own eyes."""
        if self.noise_scale is None:
            return
        note = {
            "warning": "computed from private votes: NOT PUBLISHABLE",
            "rows": len(votes),
            "delta": setup.delta,
            "data_dependent_epsilon": data_dependent_epsilon(votes, self.noise_scale, setup.delta),
        }
        write_text(setup.folder / DATA_DEPENDENT_FILE, json.dumps(note) + "\n")


def assign_shards(texts: Sequence[str], num_teachers: int, seed: int) -> Int64Array:
    """Return each row's sub-teacher (n,), which depends on that row alone."""
    marks = (hashlib.sha256(f"{seed}\x1f{text}".encode()).digest()[:8] for text in texts)
    numbers = [int.from_bytes(mark, "big") % num_teachers for mark in marks]
    return np.array(numbers, np.int64)


def compute_log_q(votes: Float64Array, noise: float) -> float:
    """Return an upper bound of ln Pr[the noisy winner is another label], votes (labels,).

    Proposition 7 of Papernot et al. 2018: q ≤ Σ_{i≠i*} ½ erfc((n_{i*} − n_i)/(2σ)).
    """
    if len(votes) < 2:
        return -math.inf
    winner = int(votes.argmax())
    gaps = np.delete(votes[winner] - votes, winner)
    # ½ erfc(x/2σ) is the normal tail beyond x/(√2 σ).
    bound = float(special.logsumexp(special.log_ndtr(-gaps / (math.sqrt(2) * noise))))
    return min(bound, math.log1p(-1 / len(votes)))


def data_dependent_rdp(log_q: float, noise: float, orders: Float64Array) -> Float64Array:
    """Return the data-dependent Renyi curve of one query at ``orders`` (above 1).

    Theorem 6 of Papernot et al. 2018 with the orders of its Proposition 10 (μ2 = σ√(ln 1/q),
    μ1 = μ2 + 1); never above the data-independent λ/σ². NOT PUBLISHABLE: it depends on the votes.
    """
    variance = noise**2
    plain: Float64Array = orders / variance
    if log_q == -math.inf:
        return np.zeros_like(plain)
    mu2 = math.sqrt(variance * -log_q)
    mu1 = mu2 + 1
    usable = (orders < mu1) & (mu2 > 1)
    high1, high2 = mu1 / variance, mu2 / variance
    if mu2 <= 1 or not usable.any() or -log_q <= high2:
        return plain
    limit = (mu2 - 1) * high2 - mu2 * (math.log1p(1 / (mu1 - 1)) + math.log1p(1 / (mu2 - 1)))
    if log_q > limit:
        return plain
    log_p = _log1mexp(log_q)
    log_a = (orders - 1) * (log_p - _log1mexp((log_q + high2) * (1 - 1 / mu2)))
    log_b = (orders - 1) * (high1 - log_q / (mu1 - 1))
    curve = np.logaddexp(log_p + log_a, log_q + log_b) / (orders - 1)
    return np.where(usable, np.minimum(plain, curve), plain)


def data_dependent_epsilon(votes: Float64Array, noise: float, delta: float) -> float:
    """Return the data-dependent epsilon of releasing all noisy winners of ``votes`` (rows, labels).

    NOT PUBLISHABLE, for the client's own eyes: publishing it would need smooth sensitivity.
    """
    orders = np.concatenate([np.arange(2, 64, 0.5), 2.0 ** np.arange(6, 13)])
    total = np.zeros_like(orders)
    for row in votes:
        total += data_dependent_rdp(compute_log_q(row, noise), noise, orders)
    return float((total + math.log(1 / delta) / (orders - 1)).min())


def _log1mexp(x: float) -> float:
    """Return ln(1 − e^x) for x below 0."""
    return math.log(-math.expm1(x)) if x > -math.log(2) else math.log1p(-math.exp(x))

"""Local PATE (Papernot et al., ICLR 2017 and 2018): sub-teachers vote, and the votes are noised.

Proof. The party deals its rows to T sub-teachers by a hash of their text, so that adding or
removing one record changes one sub-teacher, and with it at most one vote of a query. Each query
releases the label with the most votes after Gaussian noise of deviation σ on every count (GNMax);
the label is post-processing of the noisy counts.
Sensitivity: √2 in Euclidean norm, where a vote moves from one label to another; 1 where a
sub-teacher that preferred no label, for want of rows, comes to prefer one. Event: Gaussian of
deviation σ/√2 in units of that, once a query. Unit: one training record of the party.
The data-dependent figure (Theorem 6 and Proposition 7 of Papernot et al. 2018) is smaller where
the votes agree, but is itself computed from private votes: it is NOT PUBLISHABLE, and stays in the
party's folder.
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

from fedkd.arrays import Float64Array, Int64Array
from fedkd.errors import PolicyError, expected
from fedkd.files import write_text
from fedkd.models import classifier, parse_model, training
from fedkd.models.determinism import single_thread
from fedkd.privacy.accountant import Event
from fedkd.privacy.keystream import Stream
from fedkd.privacy.mechanisms.base import NoisyAnswers, TeacherSetup
from fedkd.scenario.base import Positive

UNPUBLISHABLE = "not-publishable.json"


class Pate(NoisyAnswers):
    """The noisy winner of a vote of sub-teachers that share no record (GNMax)."""

    name: Literal["pate"] = "pate"
    noise: Positive | None = Field(
        None, description="deviation, in votes; calibrated to the budget when absent"
    )
    teachers: Annotated[int, Field(ge=2)] = Field(50, description="sub-teachers inside the party")

    unit = "record"
    protection = "noisy labels"
    plain_words = "as noisy winners of sub-teachers' votes"
    proof = "noisy votes of sub-teachers that share no record; every answer costs"
    disclaimer = "The data-dependent epsilon of the votes is not publishable and never leaves."

    @property
    def least_rows(self) -> int:
        """One row for each sub-teacher; those without any would not vote."""
        return self.teachers

    def event(self, rows: int, labels: int) -> Event:
        """Return what ``rows`` noisy votes cost, whatever the votes were."""
        return Event("gaussian", self.scale / math.sqrt(2), rows)

    def apply(self, probs: Float64Array, stream: Stream) -> Float64Array:
        """Return each row's noisy winner, one-hot (rows, labels), of vote shares (rows, labels)."""
        counts = np.rint(probs * self.teachers) + self.scale * stream.normal(probs.shape)
        winners: Float64Array = np.eye(probs.shape[1])[counts.argmax(axis=1)]
        return winners

    def fit_teacher(
        self, setup: TeacherSetup, texts: Sequence[str], label: Int64Array, public: Sequence[str]
    ) -> bool:
        """Train every sub-teacher on its own shard; one without rows stays as it was built."""
        model = parse_model(setup.model, "teacher")
        owner = shards(texts, self.teachers, setup.seed)
        for number in range(self.teachers):
            rows = np.flatnonzero(owner == number)
            shard = [texts[int(row)] for row in rows] or list(public[:1])
            with single_thread():
                voter = model.build(
                    len(setup.labels),
                    seed=setup.seed,
                    public_text=public,
                    fit_text=shard,
                    cache=setup.cache,
                )
                if len(rows):
                    loss = training.hard_labels(label[rows])
                    training.fit(voter, shard, loss, model, seed=setup.seed)
            voter.save(setup.folder / "teacher" / f"{number:04d}", setup.labels)
        return True

    def unseen_rows(self, setup: TeacherSetup, texts: Sequence[str]) -> Int64Array:
        """Return the rows that each sub-teacher held out of its own."""
        model, owner = parse_model(setup.model, "teacher"), shards(texts, self.teachers, setup.seed)
        rows = [np.flatnonzero(owner == number) for number in range(self.teachers)]
        return np.concatenate(
            [own[training.unseen_rows(len(own), model, setup.seed)] for own in rows]
        )

    def answer(self, setup: TeacherSetup, texts: Sequence[str]) -> Float64Array:
        """Return the sub-teachers' shares of votes (texts, labels), without noise.

        Raises:
            PolicyError: the teachers at hand are not as many as the policy says.
        """
        folders = sorted((setup.folder / "teacher").glob("[0-9]*"))
        if len(folders) != self.teachers:
            raise PolicyError(
                expected(
                    "sub-teachers",
                    len(folders),
                    "be as many as the policy says",
                    "removing teacher/ and teacher.json: the next answers are paid for",
                )
            )
        votes = np.zeros((len(texts), len(setup.labels)))
        for folder in folders:
            voter = classifier.load(folder, cache=setup.cache)
            probs = training.predict(voter, texts)
            decided = np.flatnonzero(np.ptp(probs, axis=1))  # no vote without a preference
            votes[decided, probs[decided].argmax(axis=1)] += 1
        self._note_dependent_epsilon(setup, votes)
        shares: Float64Array = votes / self.teachers
        return shares

    def _note_dependent_epsilon(self, setup: TeacherSetup, votes: Float64Array) -> None:
        """Leave the data-dependent epsilon in the party's folder, for its own eyes."""
        if self.noise is None:
            return
        note = {
            "warning": "computed from private votes: NOT PUBLISHABLE",
            "rows": len(votes),
            "delta": setup.delta,
            "data_dependent_epsilon": dependent_epsilon(votes, self.noise, setup.delta),
        }
        write_text(setup.folder / UNPUBLISHABLE, json.dumps(note) + "\n")


def shards(texts: Sequence[str], teachers: int, seed: int) -> Int64Array:
    """Return each row's sub-teacher (n,), which depends on that row alone."""
    marks = (hashlib.sha256(f"{seed}\x1f{text}".encode()).digest()[:8] for text in texts)
    numbers = [int.from_bytes(mark, "big") % teachers for mark in marks]
    return np.array(numbers, np.int64)


def log_other_winner(votes: Float64Array, noise: float) -> float:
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


def dependent_rdp(log_q: float, noise: float, orders: Float64Array) -> Float64Array:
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


def dependent_epsilon(votes: Float64Array, noise: float, delta: float) -> float:
    """Return the data-dependent epsilon of releasing all noisy winners of ``votes`` (rows, labels).

    NOT PUBLISHABLE, for the party's own eyes: publishing it would need smooth sensitivity.
    """
    orders = np.concatenate([np.arange(2, 64, 0.5), 2.0 ** np.arange(6, 13)])
    total = np.zeros_like(orders)
    for row in votes:
        total += dependent_rdp(log_other_winner(row, noise), noise, orders)
    return float((total + math.log(1 / delta) / (orders - 1)).min())


def _log1mexp(x: float) -> float:
    """Return ln(1 − e^x) for x below 0."""
    return math.log(-math.expm1(x)) if x > -math.log(2) else math.log1p(-math.exp(x))

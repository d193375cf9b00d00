"""DP-SGD (Abadi et al., CCS 2016): a teacher whose training is paid for once and for all.

Proof. Each step sums gradients of a Poisson sample, each clipped to norm C, so adding or removing
one record moves the sum by at most C; Gaussian noise of deviation σC makes the step a sampled
Gaussian mechanism, the steps compose, and every later release of the teacher, however often it is
asked, is post-processing.
Sensitivity: C, in Euclidean norm. Event: Gaussian of σ, Poisson-sampled at rate q, as many times as
there are steps. Unit: one training record of the party, added or removed. Not covered: the number
of rows, and rows that only measure the teacher.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Literal

import numpy as np
from pydantic import Field

from fedkd.arrays import Int64Array
from fedkd.errors import PolicyError, expected
from fedkd.files import folder_digest, read_json, write_json
from fedkd.models import Classifier, classifier, parse_model
from fedkd.models.determinism import single_thread
from fedkd.privacy.accountant import Event, calibrate
from fedkd.privacy.mechanisms.base import Mechanism, TeacherSetup
from fedkd.scenario.base import Count, Fraction, Positive

PRICE = "privacy.json"


class DpSgd(Mechanism):
    """A teacher trained on clipped gradients with Gaussian noise."""

    name: Literal["dp-sgd"] = "dp-sgd"
    noise: Positive | None = Field(
        None, description="noise multiplier σ; calibrated to the budget when absent"
    )
    clip: Positive = Field(1.0, description="largest norm C of a record's gradient")
    sample_rate: Fraction = Field(0.2, description="Poisson sampling rate q")
    steps: Count = Field(100, description="noisy steps")
    learning_rate: Positive | None = Field(None, description="step size; depends on the model")

    unit = "record"
    protection = "private teacher"
    plain_words = "from a privately trained teacher, which was paid for once"
    proof = "clipped and noised gradients; every answer after that is post-processing"
    safer_larger = ("noise",)
    safer_smaller = ("sample_rate", "steps")
    needs_linear_layers = True

    def training_event(self, setup: TeacherSetup) -> Event:
        """Return what the whole training costs, or has cost where it is done.

        Raises:
            PolicyError: neither noise nor a cap says how much noise to add, or the teacher at hand
                was trained without any.
        """
        if (setup.folder / "teacher.json").is_file():
            price = setup.folder / "teacher" / PRICE
            if not price.is_file():
                raise PolicyError(
                    expected(
                        "teacher",
                        "trained without noise",
                        "be trained with 'dp-sgd'",
                        "removing teacher/ and teacher.json: the next is paid for",
                    )
                )
            return Event.of(read_json(price))
        noise = self.noise
        if noise is None:
            if setup.epsilon is None:
                relation = "be given for 'dp-sgd' without noise"
                raise PolicyError(expected("epsilon", None, relation, "epsilon = 3"))
            noise = calibrate(
                lambda noise: self._event(noise, setup.trainings),
                setup.epsilon,
                setup.delta,
                setup.beside,
            )
        return self._event(noise)

    def fit_teacher(
        self, setup: TeacherSetup, texts: Sequence[str], label: Int64Array, public: Sequence[str]
    ) -> bool:
        """Train the teacher with noise; its features are fitted on public texts alone."""
        from fedkd.privacy.dp_sgd_training import fit_privately  # noqa: PLC0415  # imports Opacus

        event = self.training_event(setup)
        with single_thread():
            teacher = (
                parse_model(setup.model, "teacher").build(
                    len(setup.labels),
                    seed=setup.seed,
                    public_text=public,
                    fit_text=public,
                    cache=setup.cache,
                )
                if setup.start is None
                else classifier.load(setup.start, setup.cache)
            )
            # Two trainings that differ in anything must not share noise, which would cancel out.
            settings = self.model_dump(), setup.model.settings, setup.seed, setup.step, event
            noise = setup.noise
            if noise.secret:  # else it stays as it is
                noise = noise.tied_to(
                    repr(settings).encode(),
                    json.dumps([texts, label.tolist(), public]).encode(),
                    _digest(teacher, setup.labels),
                )
            fit_privately(
                teacher,
                teacher.inputs(texts),
                label,
                event=event,
                clip=self.clip,
                learning_rate=self.learning_rate,
                share=setup.step,
                key=noise,
            )
        teacher.save(setup.folder / "teacher", setup.labels)
        write_json(setup.folder / "teacher" / PRICE, event.values())
        return True

    def unseen_rows(self, setup: TeacherSetup, texts: Sequence[str]) -> Int64Array:
        """Return none: every row may be drawn in any step."""
        return np.empty(0, np.int64)

    def _event(self, noise: float, trainings: int = 1) -> Event:
        return Event("sampled-gaussian", noise, self.steps * trainings, self.sample_rate)


def _digest(teacher: Classifier, labels: Sequence[str]) -> bytes:
    """Return a digest of all that a teacher is: weights, outputs, and the encoder that it reads."""
    with TemporaryDirectory() as folder:
        teacher.save(Path(folder) / "teacher", labels)
        return folder_digest(Path(folder), "teacher").encode()

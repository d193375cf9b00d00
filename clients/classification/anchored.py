"""A client's part in anchored rounds: validate each student, and train a teacher from it."""

from __future__ import annotations

from dataclasses import asdict, dataclass, replace
from pathlib import Path

import numpy as np

from fedkd._utils.arrays import Float64Array, GenericArray, softmax
from fedkd._utils.files import read_json, read_json_or_none, write_array, write_arrays, write_json
from fedkd._utils.seeds import derive_seed
from fedkd.aggregation.anchored import ANCHOR_TEMPERATURE
from fedkd.calibration.validation import ValidationSums
from fedkd.data.types.base import Inputs
from fedkd.errors import ModelError, PolicyError, ReleaseError
from fedkd.federation.privacy.description import ANCHORED_PROCESSING
from fedkd.federation.privacy.secure_aggregation.terms import anchor_digest
from fedkd.federation.protocol.encoding import probability_dtype
from fedkd.federation.protocol.fields import Fields
from fedkd.federation.protocol.messages import Metrics
from fedkd.federation.protocol.release import Release
from fedkd.federation.releases.predictions import Probabilities
from fedkd.models import Classifier, TrainableModel, parse_model, parse_teacher
from fedkd.models.base import EstimatorModel
from fedkd.models.classifier import load_classifier
from fedkd.models.determinism import single_thread
from fedkd.pipeline.local_data import LocalData, finite_logits
from fedkd.pipeline.settings import query_range

from ..anchoring import VALIDATION_FILE, RoundState
from ..refusals import log_error
from .stages import cached_anchored_teacher
from .student import STUDENT_DIR, receive_student

_TEACHER_FILE = "teacher.json"
_PROBS_FILE = "probs.npy"


@dataclass(frozen=True)
class AnchoredClient:
    """The request handlers of one anchored round.

    Each accepts one student and trains one teacher, so retries get the same replies.
    """

    state: RoundState

    def receive_student(self, fields: Fields) -> Metrics:
        """Store a chunk of the round's student, and validate the student after the last one."""
        state = self.state
        first = replace(state, index=1).folder / STUDENT_DIR
        template = first if state.index > 1 and first.is_dir() else None
        return receive_student(
            state.client, fields, state.folder, self._model, self._validate, template=template
        )

    def train(self, fields: Fields) -> Metrics:
        """Train the round's teacher and keep its predictions.

        Raises:
            PolicyError: If the client declines, or has trained for another ``total_samples``.
            ReleaseError: If that total is impossible, or the round has no student or no teachers.
        """
        state = self.state
        client = state.client
        assert client.config.anchored is not None
        if not client.anchors:
            message = "This client declines anchored rounds, or its job has none. See $key."
            raise PolicyError(message, key="allow_anchored_rounds")
        if state.index > client.config.anchored.count:
            message = "The job has no anchored round $value."
            raise ReleaseError(message, key="round", value=state.index)
        total = int(fields["total_samples"])
        if total < 1:
            raise ReleaseError(
                "$key must be positive, not $value.", key="total_samples", value=total
            )
        digest = anchor_digest(state.student_hash, total)
        file = state.folder / _TEACHER_FILE
        if (read_json_or_none(file) or {"digest": digest})["digest"] != digest:
            message = "This client trains only one teacher per round, so $key cannot change."
            raise PolicyError(message, key="total_samples")
        if not file.is_file():

            def teach() -> None:
                write_array(state.folder / _PROBS_FILE, self._teach(total).astype(np.float32))

            cached_anchored_teacher(client, state.folder, _PROBS_FILE, teach, digest, state.index)
            write_json(file, {"digest": digest, "total_samples": total})
        return {"num_samples": len(self._rows)}

    @property
    def digest(self) -> str:
        """The :func:`anchor_digest` of the teacher. Without one, this raises ``ReleaseError``."""
        file = self.state.folder / _TEACHER_FILE
        if not file.is_file():
            message = "The teacher of round $value has not been trained."
            raise ReleaseError(message, key="teacher", value=self.state.index)
        return str(read_json(file)["digest"])

    @property
    def total_samples(self) -> int:
        """The total that set the trained teacher's share, or 0 if fedkd 0.3 trained it."""
        return int(read_json(self.state.folder / _TEACHER_FILE).get("total_samples", 0))

    def release_predictions(self, fields: Fields) -> Release:
        """Release the teacher's probabilities for a chunk of the round's queries."""
        client = self.state.client
        start, stop = row_range = int(fields["start"]), int(fields["stop"])
        public_id = str(fields["transfer_id"])
        client.check_public_set("transfer", public_id, row_range)
        rows = self._rows
        if not rows.start <= start < stop <= rows.stop:
            message = f"This round's queries are samples {rows.start}–{rows.stop}, not $value."
            raise ReleaseError(message, key="row_range", value=row_range)
        origin = self.digest
        probs = self._probabilities()[start - rows.start : stop - rows.start]
        return Release(
            Probabilities.kind,
            {"probs": probs.astype(probability_dtype(client.config.encoding))},
            transfer_id=public_id,
            label_id=client.label_id,
            row_range=row_range,
            mechanism=f"{ANCHORED_PROCESSING} of round {self.state.index}",
            origin=origin,
        )

    def _probabilities(self) -> GenericArray:
        """Return the stored predictions, shape (num_queries, num_classes)."""
        probs: GenericArray = np.load(self.state.folder / _PROBS_FILE, allow_pickle=False)
        return probs

    @property
    def _model(self) -> TrainableModel:
        rounds = self.state.client.config.anchored
        assert rounds is not None
        return parse_model(rounds.student, "student")

    @property
    def _rows(self) -> range:
        return query_range(self.state.index, len(self.state.client.public_inputs("transfer")))

    @property
    def _queries(self) -> Inputs:
        return self.state.client.public_inputs("transfer")[self._rows.start : self._rows.stop]

    def _load_student(self, index: int) -> Classifier:
        folder = replace(self.state, index=index).folder / STUDENT_DIR
        return load_classifier(folder, self.state.client.cache_dir)

    @single_thread()
    def _validate(self) -> dict[str, object]:
        """Save the sums now, so that a request for them runs no model."""
        write_arrays(self.state.folder / VALIDATION_FILE, asdict(self._validation_sums()))
        return {}

    def _validation_sums(self) -> ValidationSums:
        state = self.state
        data = state.client.anchored_data()
        current = data.predict(self._load_student(state.index), self._model)
        if state.index == 1:
            write_array(self._first_logits_file, current)
        first = current if state.index == 1 else self._first_logits(data)
        sums = asdict(data.validate_logits(current, first))
        # The server checks them against the declared size, which the data may have outgrown.
        size = max(len(current), 1)
        factor = min(1.0, (state.client.num_teacher_samples or size) / size)
        return ValidationSums(**{name: factor * array for name, array in sums.items()})

    @property
    def _first_logits_file(self) -> Path:
        """The file of student 0's logits, named after the data and the policy that they need."""
        client = self.state.client
        name = f"logits-{client.data_hash[:16]}-{client.min_document_frequency}.npy"
        return replace(self.state, index=1).folder / name

    def _first_logits(self, data: LocalData) -> Float64Array:
        """Return student 0's logits for the private samples, shape (num_samples, num_classes)."""
        _ = replace(self.state, index=1).student_hash  # Blends need student 0.
        file = self._first_logits_file
        if not file.is_file():
            write_array(file, data.predict(self._load_student(1), self._model))
        logits: Float64Array = np.load(file, allow_pickle=False)
        return logits

    @single_thread()
    def _teach(self, total_samples: int) -> Float64Array:
        state = self.state
        client = state.client
        config = client.config
        teacher = parse_teacher(config.teacher, "teacher")
        assert isinstance(teacher, TrainableModel | EstimatorModel), "others decline the rounds"
        probs = client.anchored_data().teach(
            self._load_student(state.index),
            self._model,
            teacher,
            self._queries,
            share=min(1.0, client.capped_samples / total_samples),
            seed=derive_seed(config.seed, config.name, state.index, "anchored teacher"),
            cache_dir=client.cache_dir,
        )
        return probs if np.isfinite(probs).all() else self._unchanged_probabilities()

    def _unchanged_probabilities(self) -> Float64Array:
        """Return the student's own probabilities in place of those of a diverged teacher.

        NaN would corrupt a secure sum, and a visible failure could reveal the presence of a sample.
        """
        client = self.state.client
        message = f"The teacher of round {self.state.index} diverged. Lower $key."
        log_error(client, ModelError(message, key="teacher.learning_rate"))
        logits = finite_logits(self._load_student(self.state.index), self._queries)
        return softmax(logits, ANCHOR_TEMPERATURE)

"""A client's teachers under DP: receive a student, take one noisy step from it, and predict."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace

import numpy as np

from fedkd._utils.files import read_arrays, write_array, write_arrays
from fedkd.data.types.base import Inputs
from fedkd.errors import ReleaseError
from fedkd.federation.privacy.accountant import PrivacyEvent
from fedkd.federation.privacy.budget_split import TEACHERS_SHARE, share_noise
from fedkd.federation.privacy.config import get_mechanism
from fedkd.federation.privacy.dp_teacher import Anchor, student_outputs
from fedkd.federation.privacy.people import person_weights
from fedkd.federation.privacy.secure_aggregation.fixed_point import quantize
from fedkd.federation.privacy.secure_aggregation.terms import anchor_digest, session_name
from fedkd.federation.protocol.encoding import probability_dtype
from fedkd.federation.protocol.fields import Fields
from fedkd.federation.protocol.messages import Metrics
from fedkd.federation.protocol.release import PrivacyCost, Release
from fedkd.federation.releases.predictions import PrivateProbabilities
from fedkd.models import Classifier, parse_model
from fedkd.models.classifier import load_classifier
from fedkd.models.determinism import flush_denormals, single_thread
from fedkd.pipeline.settings import query_range

from ..gate import get_gate
from ..private_rounds import LOGITS_FILE, PrivateRound
from ..secure_aggregation import SecureAggregationClient
from .student import STUDENT_DIR, receive_student

_TEACHER_FILE = "teacher.npz"


@dataclass(frozen=True)
class PrivateTeacher:
    """The request handlers of one round.

    A round has one student and one draw of noise. The teacher's probabilities are stored with the
    ID of that noise, so a retry gets the same reply, and the ledger charges only the first chunk.
    """

    state: PrivateRound

    def receive_student(self, fields: Fields) -> Metrics:
        """Store a chunk of the round's student."""
        state = self.state
        model = parse_model(state.config.student, "student")
        first = replace(state, index=1).folder / STUDENT_DIR
        template = first if state.index > 1 and first.is_dir() else None
        return receive_student(
            state.client, fields, state.folder, model, self._prepare_validation, template=template
        )

    def train(self, fields: Fields) -> Metrics:
        """Train the round's teacher, unless it exists. ``total_samples`` only scales its step.

        Raises:
            BudgetError: If the client's budget does not cover the round.
            ReleaseError: If the total is not positive, or the round has no student or no teachers.
        """
        state = self.state
        if state.index > state.config.count:
            message = "The job has no anchored round $value."
            raise ReleaseError(message, key="round", value=state.index)
        total = int(fields["total_samples"])
        if total < 1:
            message = "$key must be positive, not $value."
            raise ReleaseError(message, key="total_samples", value=total)
        state.check_student()
        if not (state.folder / _TEACHER_FILE).is_file():
            self._teach(total)
        return {"num_samples": len(self._rows)}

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
        file = self.state.folder / _TEACHER_FILE
        if not file.is_file():
            message = "The teacher of round $value has not been trained."
            raise ReleaseError(message, key="teacher", value=self.state.index)
        teacher = read_arrays(file)
        probs = teacher["probs"][start - rows.start : stop - rows.start]
        # The stored noise level counts, since approving the job again can change the policy's.
        event = PrivacyEvent("gaussian", float(teacher["noise_multiplier"]))
        return Release(
            PrivateProbabilities.kind,
            {"probs": probs.astype(probability_dtype(client.config.encoding))},
            transfer_id=public_id,
            label_id=client.label_id,
            row_range=row_range,
            mechanism=f"noisy gradient of round {self.state.index}",
            privacy_cost=PrivacyCost(event=event.to_dict()),
            origin=str(teacher["origin"]),
            applied_mechanism=get_mechanism(client.policy).name,
        )

    def release_masked(self, session: SecureAggregationClient, fields: Fields) -> Release:
        """Mask a chunk of the probabilities. They have their full noise, whoever else is summed."""
        chunk = self.release_predictions(fields)
        if session.terms.session != session_name(chunk.kind, chunk.transfer_id, self.state.index):
            message = "This secure aggregation is for another dataset or round."
            raise ReleaseError(message, key="session")
        digest = read_arrays(self.state.folder / _TEACHER_FILE)["digest"]
        self.state.check_terms(session.terms, str(digest))
        session.pin("noise", chunk.origin)  # Another teacher must not get the same masks.
        probs = np.asarray(chunk.arrays["probs"], np.float64)
        return session.mask(chunk, quantize(probs, len(session.terms.members), "uniform"))

    @property
    def _rows(self) -> range:
        return query_range(self.state.index, len(self.state.client.public_inputs("transfer")))

    @property
    def _queries(self) -> Inputs:
        return self.state.client.public_inputs("transfer")[self._rows.start : self._rows.stop]

    def _load_student(self) -> Classifier:
        return load_classifier(self.state.folder / STUDENT_DIR, self.state.client.cache_dir)

    @single_thread()
    def _prepare_validation(self) -> dict[str, object]:
        """Save the last student's logits now, so that a request for their sums runs no model."""
        state = self.state
        if state.index > state.config.count:
            inputs = state.client.load_private_data("private")["inputs"]
            outputs = student_outputs(self._load_student(), inputs, self._queries)
            write_array(state.folder / LOGITS_FILE, outputs.logits)
        return {}

    @single_thread()
    @flush_denormals()  # The server chose the weights, so it could make them slow for one sample.
    def _teach(self, total_samples: int) -> None:
        state = self.state
        client = state.client
        mechanism = get_mechanism(client.policy)
        noise = share_noise(mechanism.scale, TEACHERS_SHARE / state.config.count)
        get_gate(client).accountant.check_budget(PrivacyEvent("gaussian", noise))
        student = self._load_student()
        queries = self._queries
        anchor = Anchor(student_outputs(student, queries, queries, is_private=False))

        data = client.load_private_data("private")
        labels = np.asarray(data["label"], np.int64)
        weights = np.ones(len(labels))
        if client.policy.protected_unit == "person":
            weights = person_weights(data.get("group", ()), len(labels))
        exact = anchor.gradient(student_outputs(student, data["inputs"], queries), labels, weights)
        stream = client.noise_key.stream(repr((state.index, noise)), "teacher's gradient")
        noisy = anchor.noise(noise).add_to(exact, stream)
        # The total counts only the agreed size, so a larger gradient would overshoot.
        factor = client.capped_samples / (client.num_teacher_samples or 1)
        probs = anchor.teach(
            np.rint(factor * noisy).astype(np.int64),
            total_samples=total_samples,
            total_noise=noise * math.sqrt(state.config.num_clients),
            index=state.index,
        )
        teacher = {
            "probs": probs.astype(np.float32),
            "noise_multiplier": np.array(noise),
            "origin": np.array(stream.name),
            "digest": np.array(anchor_digest(state.student_hash, total_samples)),
        }
        write_arrays(state.folder / _TEACHER_FILE, teacher)

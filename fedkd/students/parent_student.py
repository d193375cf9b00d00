"""The earlier student from which a retraining job starts.

It teaches through its predictions on the new queries. The new student may thus have another
architecture, and its preprocessing fits the clients' current data.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any, Self

import numpy as np

from fedkd._utils.arrays import Float64Array, softmax
from fedkd._utils.files import read_arrays
from fedkd.aggregation.ensemble import smooth_probs
from fedkd.aggregation.means import mixture
from fedkd.data.types import to_inputs
from fedkd.distillation.classifier import TrainedClassifier
from fedkd.federation.ancestors import Ancestor, read_ancestors
from fedkd.federation.privacy.guarantee import weakest_guarantee
from fedkd.federation.protocol.prediction_reader import TeacherPredictions
from fedkd.federation.run_directory import RunDirectory
from fedkd.methods.base import Method
from fedkd.metrics.comparison import compare_models
from fedkd.models import Classifier
from fedkd.models.determinism import single_thread
from fedkd.models.tabular.mlp_classifier import MLPClassifier
from fedkd.models.tabular.network import TableNetwork
from fedkd.models.training.trainer import predict_proba
from fedkd.pipeline.fitting import StudentSetup
from fedkd.pipeline.queries import Queries
from fedkd.pipeline.rounds import RoundsResult
from fedkd.pipeline.student import MAX_VERIFIED_SAMPLES
from fedkd.transport.ground_cost import LabelSpace


def count_private(queries: Queries, teachers: TeacherPredictions) -> int:
    """Return the total size of the clients behind a run's statistics, or else its teachers."""
    return queries.num_private or int(teachers.client_sizes.sum())


@dataclass(frozen=True)
class Parent:
    """A run's earlier student, and the jobs that it has learned from, the latest first."""

    run: RunDirectory
    student: TrainedClassifier
    ancestors: list[Ancestor]

    @classmethod
    def load(cls, run: RunDirectory) -> Self | None:
        """Load the parent of a run, if it has one."""
        if not run.parent_student.is_dir():
            return None
        return cls(run, TrainedClassifier.load(run.parent_student), read_ancestors(run))

    @single_thread()
    def predict(self, samples: Any) -> Float64Array:
        """Return the student's probabilities, shape (num_samples, num_classes)."""
        return predict_proba(self.student.model, to_inputs(samples))

    def pool(
        self, queries: Queries, method: Method, view: TeacherPredictions, space: LabelSpace
    ) -> TeacherPredictions:
        """Average the student's logits with the job's own, by the number of samples behind each.

        Args:
            queries: The samples that students learn on.
            method: The method that combines the teachers.
            view: The job's teachers or soft labels.
            space: The method's classes and ground cost.
        """
        probs = method.ensemble(view, space) if view.soft_labels is None else view.soft_labels
        if probs is None:
            probs = mixture(view)
        num_samples = count_private(queries, view)
        parent, *older = self.ancestors
        # A DP job has its own noise or cohort. Any other has mostly its descendants' samples.
        independent = (job for job in older if weakest_guarantee(job.guarantees.values()).unit)
        inherited = parent.num_samples + sum(job.num_samples for job in independent)
        logits = np.log([smooth_probs(self.predict(queries.samples)), smooth_probs(probs)])
        weights = [inherited, num_samples]
        pooled = softmax(np.average(logits, axis=0, weights=weights))
        return view.with_soft_labels(pooled.astype(np.float32))

    @single_thread()
    def warm_start(self, setup: StudentSetup) -> Classifier | None:
        """Return a new student with the parent's weights, if they mean the same in its model.

        Queries from a small, noisy cohort may lack whole categories, about which the parent's
        predictions then teach nothing.
        """
        if setup.init_from is not None or not setup.model.uses_gradients:
            return None
        student = setup.build()
        parent = self.student.model.module
        try:
            if isinstance(student, MLPClassifier) and isinstance(parent, TableNetwork):
                # The parent keeps its own numeric embeddings, which were sized for other rows.
                sizes = student.encoder, student.module.hidden_sizes, student.num_classes
                student = replace(student, module=parent.restore(*sizes, parent.saved_weights()))
            else:
                student.module.load_state_dict(parent.state_dict())
        except (RuntimeError, ValueError):  # The architectures differ.
            return None
        samples = setup.transfer[:MAX_VERIFIED_SAMPLES]
        is_same = np.allclose(predict_proba(student, samples), self.predict(samples), atol=1e-3)
        return student if is_same else None

    def compare(self, test_probs: Float64Array | None, rounds: RoundsResult | None) -> str:
        """Say how the new student compares, as far as the server can tell.

        Args:
            test_probs: Its predictions for any labeled test set, shape (num_samples, num_classes).
            rounds: The result of any rounds.
        """
        sentences = [f"The student continues that of job {self.ancestors[0].job}."]
        if test_probs is not None:
            truth = read_arrays(self.run.test_labels)
            before = self.predict(self.run.public_inputs("test"))
            groups = truth.get("groups", np.empty(0)).tolist()
            labels = truth["test"].astype(np.int64)
            sentences.append(compare_models(before, test_probs, labels, groups))
        elif (
            rounds
            and rounds.history
            and rounds.history[0].loss is not None
            and rounds.history[rounds.best].loss is not None
        ):
            sentences.append(
                "On held-out samples that neither trained on, the rounds took the blend loss from "
                f"{rounds.history[0].loss:.3f} (a distilled copy of it) to "
                f"{rounds.history[rounds.best].loss:.3f}."
            )
        else:
            sentences.append("The server has no test set or validation to compare them on.")
        return " ".join([*sentences, "`fedkd deploy fetch` compares them at a site."])

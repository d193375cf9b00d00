"""Anchored rounds for ``distill``, whose students train in this process."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory

from fedkd._utils.arrays import Int64Array
from fedkd.aggregation.ensemble import ArrayEnsemble, Ensemble
from fedkd.distillation.students import ModuleClassifier, ModuleConfig
from fedkd.methods import Method
from fedkd.models import Classifier
from fedkd.models.output_layout import DEFAULT_LAYOUT, OutputLayout
from fedkd.models.serialization import read_weights, write_weights
from fedkd.pipeline.fitting import StudentSetup
from fedkd.pipeline.queries import QuerySource
from fedkd.pipeline.rounds import Rounds, RoundStudent
from fedkd.pipeline.run import Collector, LocalTrainer, Outcome, run_pipeline
from fedkd.pipeline.settings import PipelineSettings
from fedkd.pipeline.student import TrainedStudent, refit_student
from fedkd.transport.ground_cost import LabelSpace


@dataclass(frozen=True)
class FederatedRounds:
    """The rounds of one call to ``distill``.

    Attributes:
        clients: The algorithm and its connection to the clients.
        has_teachers: Whether the predictions are independent teachers', not the generator's.
    """

    clients: Rounds
    has_teachers: bool


@dataclass(frozen=True)
class ModuleSetup(StudentSetup):
    """The setup of a user's module, which a warm start overwrites since it cannot be rebuilt."""

    def build(self, layout: OutputLayout = DEFAULT_LAYOUT) -> Classifier:
        """Return the module, with the weights in any ``init_from``."""
        student = StudentSetup.build(replace(self, init_from=None), layout)
        if self.init_from is not None:
            assert isinstance(student, ModuleClassifier)
            student.load_weights(read_weights(self.init_from))
        return student


@dataclass(frozen=True)
class LocalRoundTrainer:
    """Implements :class:`fedkd.pipeline.run.RoundTrainer` in this process.

    Attributes:
        setup: The student's model and data.
        folder: The directory that receives each round's student.
    """

    setup: StudentSetup
    folder: Path

    def refit(  # noqa: PLR0917
        self,
        method: Method,
        space: LabelSpace,
        index: int,
        view: Ensemble,
        rows: Int64Array | None,
        start: RoundStudent | None,
    ) -> RoundStudent:
        """Train and save the student of one anchored round.

        Args:
            method: The distillation method.
            space: Its classes and ground cost.
            index: The round, or 0 for student 0.
            view: The round's soft labels, or the ensemble that student 0 learns from.
            rows: The queries of the round, shape (count,), or None for all.
            start: The student of the previous round, if any.
        """
        setup = replace(self.setup, init_from=start.folder if start else None)
        student, logits = refit_student(method, view, space, setup, rows)
        folder = self.folder / str(index)
        save_round_student(student, folder, space.names)
        return RoundStudent(folder, logits)


def save_round_student(student: Classifier, folder: Path, class_names: Sequence[str]) -> None:
    """Save a built-in student, or every tensor of a user's module, even those that it shares."""
    if isinstance(student, ModuleClassifier):
        folder.mkdir(parents=True)
        write_weights(folder, {name: tensor.clone() for name, tensor in student.weights.items()})
    else:
        student.save(folder, class_names)


def run_locally(
    source: QuerySource,
    settings: PipelineSettings,
    collector: Collector[ArrayEnsemble],
    setup: StudentSetup,
    rounds: FederatedRounds | None,
) -> Outcome[ArrayEnsemble, TrainedStudent]:
    """Run the pipeline in this process. The students of the rounds are deleted afterward.

    Args:
        source: The transfer set, and any fitted generator.
        settings: The method and its aggregation settings.
        collector: The predictions that student 0 learns from.
        setup: The student's model and data.
        rounds: The anchored rounds, if any.
    """
    if rounds is None:
        return run_pipeline(source, settings, collector, LocalTrainer(setup))
    if isinstance(setup.model, ModuleConfig):
        setup = ModuleSetup(**vars(setup))
    settings = replace(settings, has_teachers=rounds.has_teachers)
    with TemporaryDirectory() as folder:
        anchored = (rounds.clients, LocalRoundTrainer(setup, Path(folder)))
        return run_pipeline(source, settings, collector, LocalTrainer(setup), anchored)

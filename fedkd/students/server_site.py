"""Let the server's labeled data take part in the rounds, like those of one more site.

The server computes what a client would: statistics for the generator, and in each round either its
records' votes, or an anchored teacher and a validation. It does so locally, after the clients' sum
is complete. So it never counts toward a quorum, a secure sum or the clients' noise, and a client's
steps are the same as without it. It adds no DP noise, so no ε covers its samples.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from fedkd._utils.arrays import Float64Array, FloatArray
from fedkd._utils.gradient_steps import log_steps
from fedkd._utils.progress import label_stages
from fedkd._utils.seeds import derive_seed
from fedkd.calibration.validation import VALIDATION_FRACTION, ValidationSums
from fedkd.data.samples import Samples, concat_datasets
from fedkd.data.server_config import SERVER
from fedkd.data.split.server_data import ServerDataset
from fedkd.data.split.transfer import whole_groups
from fedkd.data.types.base import Inputs
from fedkd.data.types.storage import fingerprint
from fedkd.errors import ReleaseError, rescope_error_key
from fedkd.federation.plan import Plan
from fedkd.federation.records import Records
from fedkd.federation.releases.statistic import Query
from fedkd.federation.releases.steps import ClippedSums, EncodedSums, Values
from fedkd.federation.run_directory import RunDirectory
from fedkd.federation.server_view import Federation
from fedkd.federation.step import Step
from fedkd.federation.tasks import Task, run_tasks
from fedkd.generators.perturbation import Perturbation
from fedkd.models.determinism import single_thread
from fedkd.models.training.divergence import check_divergence
from fedkd.pipeline.local_data import LocalData
from fedkd.pipeline.rounds import RoundStudent
from fedkd.students.student_trainer import StudentTrainer


def load_server_rows(
    plan: Plan, folder: RunDirectory, stand_ins: Samples | None = None
) -> LocalData:
    """Join the server's labeled samples and a parent's, and hold out a tenth if the clients do."""
    parts = [ServerDataset.read(folder.server).samples] if plan.has_server_site else []
    parts += [stand_ins] if stand_ins else []
    trained = []
    for part in parts:
        # The samples are shuffled, and the first are unseen by the server's independent teacher.
        num_held_out = whole_groups(part, range(len(part)), round(VALIDATION_FRACTION * len(part)))
        trained.append(np.arange(len(part)) >= num_held_out)
    rows = concat_datasets(parts)
    if own := parts[0].group:  # Each stand-in is another person.
        others = (f"stand-in {index}" for index in range(len(own), len(rows)))
        rows = rows.with_columns(group=(*own, *others))
    is_validated = plan.algorithm.validates_student and not plan.skips_validation
    # Clients receive the generator, so these statistics get the same noise and word threshold as
    # theirs. Only someone who has all of the samples can derive the key.
    key = fingerprint(sorted(rows.inputs.content_keys())).encode()
    return LocalData.of(
        rows,
        Perturbation(key, min_document_frequency=plan.privacy.min_document_frequency),
        min_frequency=1,  # Nobody else chooses the queries, and so could probe for a rare word.
        holds_out=is_validated and not plan.num_folds,
        earlier={"used": np.ones(len(rows), bool), "trained": np.concatenate(trained)},
    )


@dataclass(frozen=True)
class LocalServerSite:
    """Implements :class:`fedkd.federation.teacher_interface.ServerSite`.

    Attributes:
        data: The result of :func:`load_server_rows`.
        trainer: Has the student's settings and the queries.
        federation: Journals each result, since a resumed run no longer has the earlier students.
        read_step: Takes a step's name and round, and returns it with the inputs sent for it.
        embed: Maps samples to the frozen features that the clients' records have.
    """

    data: LocalData
    trainer: StudentTrainer
    federation: Federation
    read_step: Callable[[str, int], tuple[Step, Mapping[str, Values]]]
    embed: Callable[[Inputs], FloatArray]

    @property
    def num_samples(self) -> int:
        """The number of labeled samples, including those that are held out."""
        return len(self.data.labels)

    def sum(self, name: str, index: int) -> Values:
        """Return the sums of a step over the server's records, as ``ServerSite.sum`` describes."""
        federation = self.federation
        step, arguments = self.read_step(name, index)
        sums = step.release
        if not isinstance(sums, ClippedSums):
            message = "The server can only sum the step $value if its $key is `ClippedSums`."
            raise ReleaseError(message, key="release", value=name)
        samples = Samples(self.data.inputs, self.data.columns)
        records = Records(samples, federation.facts, federation.queries, self.embed)

        @single_thread()
        def compute() -> dict[str, Any]:
            total, failure = records.clipped_sum(step, arguments)
            if failure is not None:
                raise failure
            query = Query(federation.facts.num_classes, ())
            return EncodedSums(name=name, sums=sums).unflatten(total / sums.scale, query)

        stored = federation.once(f"server sum {name} {index}", compute)
        return {key: np.asarray(array, np.float64) for key, array in stored.items()}

    def validate(self, index: int, student: RoundStudent, first: RoundStudent) -> ValidationSums:
        """Return the validation statistics of student ``index``, blended with student 0."""
        return self.data.validate(
            self._once(f"server validation {index}", _predict, student),
            self._once("server validation 0", _predict, first),
        )

    def teach(
        self, index: int, student: RoundStudent, rows: range, share: float, temperature: float
    ) -> Float64Array:
        """Train the teacher of a round, with the arguments of ``ServerSite.teach``."""
        seed = derive_seed(self.trainer.seed, SERVER, index, "anchored teacher")
        options = {"share": share, "temperature": temperature, "seed": seed}
        return self._once(teacher_key(index), _teach, student, index, rows, options)

    def _once(
        self, key: str, function: Callable[..., Float64Array], student: RoundStudent, *more: Any
    ) -> Float64Array:
        """Run a function of the student as a task, unless the journal has its result."""
        task = Task(
            function,
            (self.data, replace(self.trainer, init_from=student.folder), *more),
            name=f"seed {self.trainer.seed}, {key}",
            model=dict(self.trainer.model),
            reads=[student.folder],
        )

        def compute() -> dict[str, Any]:
            (outputs,) = run_tasks([task])
            return {"outputs": outputs.astype(np.float32)}

        return np.asarray(self.federation.once(key, compute)["outputs"], np.float64)


def teacher_key(index: int) -> str:
    """Return the key under which the journal has the server's anchored teacher of a round."""
    return f"server teacher {index}"


def _predict(data: LocalData, trainer: StudentTrainer) -> Float64Array:
    return data.predict(trainer.setup.build(), trainer.model)


def _teach(
    data: LocalData, trainer: StudentTrainer, index: int, rows: range, options: dict[str, Any]
) -> Float64Array:
    queries = trainer.transfer[rows.start : rows.stop]
    with (
        log_steps(trainer.folder.root, "server", f"anchored teacher {index}"),
        label_stages("server"),
        rescope_error_key("model", "student"),
    ):
        probs = data.teach(trainer.setup.build(), trainer.model, trainer.model, queries, **options)
        check_divergence(has_finite_outputs=bool(np.isfinite(probs).all()))
    return probs

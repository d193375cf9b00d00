"""A ``Federation`` that calls an algorithm's client steps directly, to test the algorithm's logic.

It needs no scenario, and has no messages, policies, ledgers, noise, masks or journal. It trusts the
algorithm and the clients, so tests of refusals, attacks and resuming need the real runtime. Only
models and ``site.state_dir`` are on disk, because the interface passes them as directories::

    clients = {"a": MemoryClient.of(x_a, y_a, model), "b": MemoryClient.of(x_b, y_b, model)}
    arrays = MemoryFederation(FD(rounds=2), clients, Facts(3, 0), tmp_path).run()

To test only the server function, give each client ``replies`` instead of data.

Steps can release ``Sums``, ``Predictions`` or nothing. Independent teachers are not trained: a test
provides their predictions. ``ClippedSums``, statistics, consensus rounds and topic models are not
implemented. ``tests/algorithms/test_memory_federation.py`` compares the results with the runtime's.
"""

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np

from fedkd._utils.seeds import derive_seed
from fedkd.aggregation.ensemble import ArrayEnsemble
from fedkd.algorithms import Algorithm, ClientModel, Facts, Predictions, Step, Sums, Values
from fedkd.data.config import LabelsConfig
from fedkd.data.label_space import build_label_space
from fedkd.data.types.base import Inputs
from fedkd.federation.client_view import ReceivedStudent
from fedkd.federation.server_view import Member, Part, Total
from fedkd.generators.perturbation import Perturbation
from fedkd.methods.base import Method
from fedkd.methods.knot import KNOT
from fedkd.models.architecture import has_same_architecture
from fedkd.models.base import Classifier, TrainableModel
from fedkd.models.determinism import fork_rng
from fedkd.models.shallow import ShallowModel
from fedkd.pipeline.fitting import StudentSetup
from fedkd.pipeline.local_data import LocalData
from fedkd.pipeline.rounds import RoundsResult, RoundStudent
from fedkd.pipeline.student import refit_student, student_seed, train_student


@dataclass
class MemoryClient:
    """One client, which either computes its replies from ``data`` or follows a script.

    Attributes:
        num_samples: The size that it reports.
        data: Its private samples.
        model: The settings of its own model.
        probs: Its independent teacher's predictions, shape (num_queries, num_classes).
        declines: The names of the steps that it does not take.
        replies: Functions that replace steps, by name. Each gets the round and the step's inputs,
            and returns the arrays that the server receives, or None for no reply.
    """

    num_samples: int
    data: LocalData | None = None
    model: TrainableModel | None = None
    probs: np.ndarray | None = None
    declines: Collection[str] = ()
    replies: Mapping[str, Callable[..., Values | None]] = field(default_factory=dict)

    @classmethod
    def of(cls, inputs: Inputs, labels: np.ndarray, model: TrainableModel) -> MemoryClient:
        """Return a client that trains a model on labeled samples."""
        return cls(len(labels), LocalData(inputs, labels, Perturbation(bytes(32)), (), 1), model)


class MemoryFederation:
    """Implements ``Federation`` and its ``Teachers``, and records what the algorithm does.

    Args:
        algorithm: The algorithm to run.
        clients: The clients, by name.
        facts: The job's public facts. The number of clients is filled in.
        folder: An empty directory.
        queries: The transfer set, if a step or a student reads it.
        **students: The options of :class:`MemoryStudents`.

    Attributes:
        totals: The result of each step that the algorithm has asked for, by name and round.
        events: The rounds' outcomes and the warnings that it has reported.
    """

    seed = 0

    def __init__(
        self,
        algorithm: Algorithm,
        clients: Mapping[str, MemoryClient],
        facts: Facts,
        folder: Path,
        queries: Inputs | tuple[()] = (),
        **students: Any,
    ) -> None:
        self.algorithm = algorithm
        self.clients = list(clients)
        self.facts = replace(facts, num_clients=len(clients))
        self.class_names = [str(label) for label in range(facts.num_classes)]
        self.folder = folder
        self.queries = queries
        self.schedule = algorithm.checked_schedule(self.facts)
        self.students = MemoryStudents(self, **students)
        self.teachers = self
        self.members = {name: self._describe(client) for name, client in clients.items()}
        self.totals: dict[tuple[str, int], Total] = {}
        self.events: list[object] = []
        self._clients = clients
        self._sampled: Collection[str] = self.clients
        self._inputs: dict[tuple[str, int, str], Any] = {}
        self._computed: dict[str, Values] = {}

    def run(self):
        """Call the algorithm's server function, and return its arrays."""
        return self.algorithm.run(self)

    def send(self, name, index, value, *, to=None):
        if not isinstance(value, RoundStudent):
            value = {key: np.array(array, np.float64) for key, array in value.items()}
        elif self.students.model is not None:
            value = ReceivedStudent(self.students.model, value.folder.name, value.folder, None)
        for client in self.clients if to is None else [to]:
            self._inputs[name, index, client] = value

    def sum(self, name, index, among=None):
        if (name, index) not in self.totals:
            step = self.schedule.step(name, index)
            self.totals[name, index] = self._take(step, self.clients if among is None else among)
        return self.totals[name, index]

    def gather(self, name, index, among=None):
        return {part.clients[0]: part.arrays for part in self.sum(name, index, among).parts}

    def once(self, key, compute):
        if key not in self._computed:
            self._computed[key] = compute()
        return self._computed[key]

    def begin_round(self, index, among):
        self._sampled = among

    def replace_absent(self, index, sampled, names):
        return sampled

    def report(self, event):
        self.events.append(event)

    def predict(self, among=None):
        names = self._sampled if among is None else among
        return {name: {"probs": self._clients[name].probs} for name in names}

    def _describe(self, client: MemoryClient) -> Member:
        steps = [name for name in self.schedule.kinds if name not in client.declines]
        student = self.students.model
        has_both = client.model is not None and student is not None
        is_like_student = not has_both or has_same_architecture(client.model, student)
        return Member(client.num_samples, steps, is_like_student, client.num_samples)

    def _take(self, step: Step, among: Collection[str]) -> Total:
        asked = [n for n in self.clients if n in among and step.name in self.members[n].steps]
        total_samples = sum(self.members[name].num_samples for name in asked)
        parts = {}
        for name in asked:
            client = self._clients[name]
            inputs = {k: self._inputs[s.name, s.round, name] for k, s in step.inputs.items()}
            if step.name in client.replies:
                arrays = client.replies[step.name](step.round, **inputs)
            else:
                share = client.num_samples / total_samples
                arrays = MemorySite(self, name, client, step, share).compute(inputs)
            if arrays is not None:
                parts[name] = Part((name,), arrays)
        return Total(tuple(parts), list(parts.values()), encode=as_sent)


class MemorySite:
    """Implements ``Site`` for one step of one client, with the runtime's seeds and rounding."""

    cache_dir = None

    def __init__(
        self,
        federation: MemoryFederation,
        name: str,
        client: MemoryClient,
        step: Step,
        share: float,
    ) -> None:
        self.facts = federation.facts
        self.data = replace(client.data, holds_out=federation.schedule.holds_out)
        self.teacher = client.model
        self.share = share
        self.queries = federation.queries
        if isinstance(step.release, Predictions):
            self.queries = self.queries[step.release.rows.start : step.release.rows.stop]
        self.state_dir = federation.folder / name / "state"
        self.state_dir.mkdir(parents=True, exist_ok=True)
        self._federation = federation
        self._name = name
        self._step = step

    @cached_property
    def model(self):
        return ClientModel(
            self.teacher,
            self.data,
            self._federation.class_names,
            self.state_dir.with_name("model"),
            self.seed(f"model in {self._step.name}"),
            self._federation.queries,
        )

    def seed(self, purpose, *, secret=False):
        return derive_seed(self._federation.seed, self._name, self._step.round, purpose)

    def cached(self, key, compute):
        return compute()

    def log(self, error):
        raise error

    def compute(self, inputs: Mapping[str, Any]) -> Values:
        """Call the step's function, and return its arrays as the server would receive them."""
        release = self._step.release
        assert release is None or type(release) in (Sums, Predictions), "use the real runtime"
        with fork_rng(self.seed(f"torch in {self._step.name}")):
            arrays = self._step.compute(self, **inputs)
        if "model" in vars(self):  # The step has used it.
            self.model.save(self.model.folder)
        if isinstance(release, Sums) and not release.precision:
            return {k: np.asarray(v, np.float32).astype(float) for k, v in arrays.items()}
        if isinstance(release, Sums):
            scale = release.scale
            return {k: np.rint(scale * np.asarray(v, float)) / scale for k, v in arrays.items()}
        return {"probs": as_sent(arrays["probs"])} if release else {}


def as_sent(probs: np.ndarray) -> np.ndarray:
    """Round probabilities to float16, the default encoding of a job."""
    return probs.astype(np.float32).astype(np.float16).astype(np.float64)


@dataclass
class MemoryStudents:
    """Implements what anchored rounds need of ``Students`` and ``Aggregate``, for one method.

    Attributes:
        federation: Provides the queries and the clients' sizes.
        method: The distillation method. Teachers get no prior correction or instance weights.
        model: The students' settings. Without any, nothing is trained: a student's logits match its
            targets perfectly, and scripted clients receive it as a ``RoundStudent``.
        classifier: The predictions of the generator's classifier, shape (num_queries, num_classes).
        result: What the algorithm has passed to ``distill``.
        final: The student that was trained on that result, if there is a ``model``.
    """

    federation: MemoryFederation
    method: Method = field(default_factory=KNOT)
    model: TrainableModel | None = None
    classifier: np.ndarray | None = None
    result: RoundsResult | None = field(default=None, init=False)
    final: Classifier | None = field(default=None, init=False)

    def __post_init__(self) -> None:
        self.methods = [self.method]
        self.server_site = None
        self.has_generator = self.classifier is not None
        self.are_linear = isinstance(self.model, ShallowModel) and self.model.uses_lbfgs
        self.space = build_label_space(LabelsConfig(), self.federation.class_names)
        self.starts: dict[str, ArrayEnsemble] = {}

    def aggregate(self, predictions=None):
        if self.has_generator:
            probs = self.classifier
            self.starts["none"] = ArrayEnsemble(*probs.shape, np.ones(1), probs=probs[:, None])
        if predictions is not None:
            names = tuple(predictions)
            sizes = np.array([self.federation.members[name].num_samples for name in names], float)
            probs = np.stack([predictions[name]["probs"] for name in names], axis=1)
            shape = probs[:, 0].shape
            self.starts["independent"] = ArrayEnsemble(*shape, sizes, probs=probs, names=names)
        return self

    def refit(self, index, targets, rows, start, *, is_round=True):
        folder = self.federation.folder / f"student-{index}"
        if self.model is None:
            logits = np.log(self.method.ensemble(targets, self.space))
        else:
            setup = self._setup(index, start)
            student, logits, _ = refit_student(self.method, targets, self.space, setup, rows)
            student.save(folder, self.federation.class_names)
        return RoundStudent(folder, logits.astype(np.float64))

    def distill(self, targets: RoundsResult):
        self.result = targets
        if self.model is not None:
            *_, teachers = self.starts.values()
            labels = teachers.with_soft_labels(targets.soft_labels)
            setup = self._setup(0, targets.student or targets.history[targets.best].student)
            setup = replace(setup, is_continued=True, only_calibrates=bool(targets.student))
            self.final = train_student(self.method, labels, self.space, setup).classifier

    def _setup(self, index: int, start: RoundStudent | None) -> StudentSetup:
        return StudentSetup(
            self.model,
            self.federation.facts.num_classes,
            self.federation.queries,
            student_seed(self.federation.seed, index),
            init_from=start.folder if start else None,
            num_private=sum(member.num_samples for member in self.federation.members.values()),
        )

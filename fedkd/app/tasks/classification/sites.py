"""What each site gains: its own model, the student and the personalized student on its test data.

All of this happens outside the protocol, and nothing is released. A simulation reads the clients'
directories, as it does for the baselines. In a deployment, each operator runs it on their own.
"""

from __future__ import annotations

from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np

from fedkd._utils.arrays import AnyArray, Float64Array, FloatArray
from fedkd._utils.files import read_arrays, write_arrays
from fedkd._utils.seeds import teacher_seed
from fedkd.app.engines.tasks import Task, run_tasks
from fedkd.app.report.results import SeedResult
from fedkd.app.scenario.config import Scenario
from fedkd.data.bins import Bins
from fedkd.data.samples import Samples
from fedkd.data.types.spec import InputSpec
from fedkd.data.types.storage import load_dataset
from fedkd.errors import rescope_error_key
from fedkd.federation.protocol.client_config import ClientConfig, read_client_config
from fedkd.federation.run_directory import RunDirectory
from fedkd.metrics.sites import OWN, PERSONALIZED, STUDENT, compare_on_site
from fedkd.models import Classifier, parse_teacher
from fedkd.models.base import EstimatorModel, TrainableModel
from fedkd.models.classifier import load_classifier
from fedkd.models.determinism import single_thread
from fedkd.models.personalization.blend import Blend, assign_folds
from fedkd.models.personalization.own_model import OwnModel, blend_with_own_model
from fedkd.models.teachers.base import (
    PretrainedTeacher,
    TeacherContext,
    query_teacher,
    sample_few_shot,
)
from fedkd.models.training.trainer import predict_proba


@dataclass(frozen=True)
class Site:
    """A client's settings and labeled data, and the directory that caches its features."""

    config: ClientConfig
    train: Samples
    test: Samples
    cache_dir: Path | None = None

    @classmethod
    def read(cls, folder: Path, spec: InputSpec, cache_dir: Path | None = None) -> Site:
        """Read a client's directory for one run, with inputs as a student's ``spec`` has them."""

        def read_samples(name: str) -> Samples:
            samples = Samples.of(**load_dataset(folder / f"{name}.jsonl", missing_ok=True))
            if not len(samples):
                return samples
            return replace(samples, inputs=spec.conform(samples.inputs, name))

        config = read_client_config(folder)
        return cls(config, read_samples("private"), read_samples("test"), cache_dir)

    def with_test_target(self, target: Float64Array | None) -> Site:
        """Add the unbinned target of the test set, shape (num_samples,), which its file lacks."""
        return replace(self, test=replace(self.test, target=target))

    @property
    def own_model(self) -> OwnModel | None:
        """The recipe of the site's own model, or None if it has nothing to train."""
        model = parse_teacher(self.config.teacher, "teacher")
        if not (isinstance(model, TrainableModel | EstimatorModel) and len(self.train)):
            return None
        return OwnModel(model, len(self.config.class_names), self._seed, self.cache_dir)

    def predict(self, model: Classifier, samples: Samples) -> Float64Array:
        """Return a model's probabilities, shape (num_samples, num_classes)."""
        if not len(samples):
            return np.empty((0, model.num_classes))
        with single_thread():
            return predict_proba(model, samples.inputs)

    def predict_pretrained(self) -> Float64Array | None:
        """Return a pretrained teacher's test probabilities, if it predicts them all on site."""
        teacher = parse_teacher(self.config.teacher, "teacher")
        if not isinstance(teacher, PretrainedTeacher) or teacher.sends_texts or not len(self.test):
            return None
        names = self.config.class_names
        examples: tuple[tuple[str, int], ...] = ()
        if teacher.num_shots:
            shots = sample_few_shot(teacher.num_shots, self.train.label, len(names), self._seed)
            examples = tuple((self.train.text[i], int(self.train.label[i])) for i in shots)
        with single_thread():
            context = TeacherContext(names, examples, self.cache_dir)
            probs, mapped_mass = query_teacher(teacher, self.test.inputs, context)
        return probs if (mapped_mass > 0).all() else None

    def compare(
        self,
        student: FloatArray,
        own: FloatArray | None,
        blend: Blend,
        positive: int,
        bins: Bins | None,
    ) -> dict[str, Any]:
        """Return the site's entry in ``SeedResult.sites``.

        Args:
            student: The student's test probabilities, shape (num_samples, num_classes).
            own: Those of the site's own model, if it has one, of the same shape.
            blend: The site's personalization.
            positive: Index of the event among two classes.
            bins: The student's bins, if the target is continuous.
        """
        predictions = {STUDENT: student, PERSONALIZED: blend.apply(student, own)}
        if own is not None:
            predictions[OWN] = own
        test = self.test
        comparison = compare_on_site(
            predictions,
            test.label,
            positive=positive,
            groups=test.group,
            bin_values=bins.values if bins else (),
            target=test.target,
        )
        return asdict(comparison) | {"weight": blend.weight if blend.intercept else None}

    @property
    def _seed(self) -> int:
        return teacher_seed(self.config.seed, self.config.name)


def compare_sites(scenario: Scenario, folder: RunDirectory, result: SeedResult) -> dict[str, Any]:
    """Return ``SeedResult.sites`` for the first method, or {} unless the plan compares sites.

    Clients with their own label sets are left out, since their models solve another task.
    """
    if not scenario.plan.compares_sites:
        return {}
    method = next(iter(result.methods))
    student = folder.student(method)
    spec = InputSpec.load(student)
    folders = map(folder.client, range(scenario.clients.count))
    sites = {index: Site.read(client, spec) for index, client in enumerate(folders)}
    sites = {index: site for index, site in sites.items() if site.config.label_set is None}
    positive = result.positive
    own_tasks = (
        Task(
            predict_own_model,
            (site, folder, _own_file(index)),
            name=f"seed {result.seed}, own model of {site.config.name}",
            role="teacher",
            model=site.config.teacher.settings,
            # Only trained models go through the stage cache, which copies its own files back.
            writes=[] if site.own_model else [folder.root / _own_file(index)],
            key=(result.seed, index, repr(site.config.teacher)),
        )
        for index, site in sites.items()
    )
    list(run_tasks(own_tasks))
    files = [folder.root / _own_file(index) for index in sites]
    targets = read_test_targets(folder)
    scored = [site.with_test_target(targets.get(index)) for index, site in sites.items()]
    task = Task(
        _personalize_all,
        (scored, files, folder, student, positive),
        name=f"seed {result.seed}, personalization",
        model=scenario.student.settings,
        reads=[student, *files],
    )
    (clients,) = run_tasks([task])
    return {"method": method, "positive": positive, "clients": clients} if clients else {}


def read_test_targets(folder: RunDirectory) -> dict[int, Float64Array]:
    """Return a simulation's unbinned test targets by client index, each of shape (num_samples,)."""
    truth = read_arrays(folder.test_labels) if folder.test_labels.is_file() else {}
    if "target" not in truth:
        return {}
    target = truth["target"].astype(np.float64)
    return {int(index): target[truth["client"] == index] for index in np.unique(truth["client"])}


def predict_own_model(site: Site, folder: RunDirectory, output: str) -> None:
    """Save the ``test`` and ``out_of_fold`` probabilities of a site's own model, if it has them."""
    site = replace(site, cache_dir=folder.cache.root)
    recipe = site.own_model
    if recipe is None:
        test = site.predict_pretrained()
        write_arrays(folder.root / output, {} if test is None else {"test": test})
        return

    @rescope_error_key("model", "teacher")
    def train() -> None:
        folds = assign_folds(site.train.label, site.train.group)
        arrays = {
            "test": site.predict(recipe.fit(site.train), site.test),
            "out_of_fold": recipe.predict_out_of_fold(site.train, folds),
        }
        write_arrays(folder.root / output, arrays)

    settings = (recipe.config, recipe.num_classes, recipe.seed, site.config.code_version)
    folder.cache.run("baselines", [settings, site.train, site.test], folder.root, [output], train)


def _personalize_all(
    sites: list[Site], files: list[Path], folder: RunDirectory, student_dir: Path, positive: int
) -> dict[str, dict[str, Any]]:
    student = load_classifier(student_dir, folder.cache.root)
    bins = Bins.load(student_dir)
    entries = {}
    for site, file in zip(sites, files, strict=True):
        own: dict[str, AnyArray] = read_arrays(file)
        blend = blend_with_own_model(student, site.train, own.get("out_of_fold"))
        probs = site.predict(student, site.test)
        entries[site.config.name] = site.compare(probs, own.get("test"), blend, positive, bins)
    return entries


def _own_file(index: int) -> str:
    return f"baselines/site-{index}.npz"

"""The ``local-only`` baseline: each client trains its own architecture on its own samples."""

from collections.abc import Mapping
from pathlib import Path

import numpy as np

from fedkd._utils.files import read_arrays, write_arrays
from fedkd._utils.gradient_steps import log_steps
from fedkd.app.baselines.supervised import read_private_data
from fedkd.app.report.summary import LOCAL_BASELINE
from fedkd.app.scenario.config import Scenario
from fedkd.data.samples import Samples
from fedkd.errors import rescope_error_key
from fedkd.federation.run_directory import RunDirectory
from fedkd.federation.tasks import Task, run_tasks
from fedkd.metrics.client_accuracy import client_accuracies
from fedkd.models import is_pretrained, parse_teacher
from fedkd.models.base import EstimatorModel, TrainableModel
from fedkd.models.determinism import single_thread
from fedkd.models.own_code import cache_for
from fedkd.models.personalization.own_model import OwnModel
from fedkd.models.spec import ModelSpec
from fedkd.models.training.checkpoints import checkpointing
from fedkd.models.training.trainer import predict_proba
from fedkd.pipeline.student import student_seed


def train_local_models(scenario: Scenario, seed: int, folder: RunDirectory) -> dict[str, Path]:
    """Train the baseline if the scenario lists it, and return each client's file of predictions.

    A model trains for the whole schedule of its ``[teacher]`` table and sees no transfer set, so
    the baseline does not depend on the algorithms beside it. A client with a frozen, pretrained
    teacher has no architecture to train, and takes the student's.
    """
    if not any(baseline.name == LOCAL_BASELINE for baseline in scenario.baseline):
        return {}
    private = read_private_data(folder, scenario.clients.count)
    owners = np.array(private.domain, np.int64)
    files = {}
    tasks = []
    for index, name in enumerate(folder.read_manifest().clients):
        data = private.select(np.flatnonzero(owners == index))
        if not len(data):
            continue
        teacher = scenario.plan.teacher.for_client(index, name)
        spec = scenario.student if is_pretrained(teacher.model) else teacher
        output = f"baselines/local-{index}.npz"
        files[name] = folder.root / output
        task = Task(
            _train_alone,
            (spec, seed, data, folder, output),
            name=f"seed {seed}, {name} alone",
            role="teacher",
            model=spec.settings,
            reads=[folder.manifest, folder.public],
            key=(seed, output, repr(spec)),
        )
        tasks.append(task)
    list(run_tasks(tasks))
    return files


def score_local_models(
    folder: RunDirectory, files: Mapping[str, Path]
) -> dict[str, dict[str, float]]:
    """Return each client's accuracy on own and all test data, after :func:`train_local_models`."""
    truth = read_arrays(folder.test_labels)
    scores = {}
    for index, name in enumerate(folder.read_manifest().clients):
        if name in files:
            is_correct = read_arrays(files[name])["test"].argmax(axis=1) == truth["test"]
            scores[name] = client_accuracies(is_correct, truth["client"] == index)
    return scores


def _train_alone(
    spec: ModelSpec, seed: int, data: Samples, folder: RunDirectory, output: str
) -> None:
    """Train one client's model unless it is cached, and save its test probabilities."""
    config = parse_teacher(spec, "teacher")
    assert isinstance(config, TrainableModel | EstimatorModel)
    names = tuple(folder.read_manifest().class_names)
    test = folder.public_inputs("test")

    @single_thread()
    @checkpointing(folder.root, lambda: data.inputs)
    @rescope_error_key("model", "teacher")
    def train() -> None:
        model = OwnModel(config, len(names), student_seed(seed), folder.cache.root, names).fit(data)
        write_arrays(folder.root / output, {"test": predict_proba(model, test)})

    inputs = [config, seed, names, data, test]
    with log_steps(folder.baselines, "clients", output, [LOCAL_BASELINE]):
        cache_for(folder.cache, config).run("baselines", inputs, folder.root, [output], train)

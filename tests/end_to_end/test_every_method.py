"""Every built-in method gives the same student in a scenario and in ``distill``."""

from dataclasses import dataclass
from typing import Any

import numpy as np
import pytest

import fedkd
from fedkd._utils.files import read_arrays
from fedkd.distillation.augmentation import AugmentedSet
from fedkd.federation.run_directory import RunDirectory
from fedkd.methods import METHODS
from fedkd.models.saved_classifier import load_classifier
from fedkd.models.training.embeddings import embed, head_weights
from fedkd.results.seed_result import read_result
from fedkd.students import student_trainer as server
from tests.end_to_end.small import run, small

NAMES = list(METHODS.built_in())
FOLLOW_UPS = ("lelp", "embedding-distillation")
# The methods and the aggregation have their defaults. Embeddings need a hidden layer.
MODEL = {"model": "bow", "hidden_size": 16, "learning_rate": 0.02}


@dataclass(frozen=True)
class Run:
    """A completed scenario, its targets by method, and what its clients could pass in memory."""

    folder: RunDirectory
    targets: dict[str, np.ndarray]
    task: dict[str, Any]
    clients: dict[str, dict[str, Any]]

    def per_client(self, key: str) -> list[Any]:
        return [client[key] for client in self.clients.values()]

    def accuracy(self, result: fedkd.DistillResult) -> float:
        probs = result.output_probabilities(self.folder.public_inputs("test"))
        return (probs.argmax(axis=1) == read_arrays(self.folder.test_labels)["test"]).mean()


@pytest.fixture(scope="module")
def scenario(tmp_path_factory) -> Run:
    calls, train = {}, server.train_student

    def record(method, predictions, space, setup):
        trained = train(method, predictions, space, setup)
        calls[method.name] = predictions, trained.targets.probs.numpy()
        return trained

    config = small(
        tmp_path_factory.mktemp("every-method"),
        data={
            "source": "generated:moods",
            "transfer": {"from": "train", "max_samples": 150, "num_augmented": 600},
        },
        labels={},
        clients={"count": 3, "partition": {"by": "dirichlet", "alpha": 0.3}},
        teacher=MODEL,
        student=MODEL,
        algorithm={"name": "one-shot"},
        aggregation={"instance_weights": "open-set", "prior_correction": "mean-prediction"},
        method=[{"name": name, "display_name": name} for name in NAMES],
    )
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(server, "train_student", record)
        folder = run(config)
    stored, manifest = calls["knot"][0], folder.read_manifest()
    transfer, clients = folder.public_inputs("transfer"), {}
    for index, name in enumerate(stored.clients):
        teacher = load_classifier(folder.client(index) / "teacher")
        clients[name] = {
            "probs": stored.read(index, slice(0, stored.num_samples)),
            "size": int(stored.client_sizes[index]),
            "odds": stored.odds[index],
            "counts": stored.class_counts[index],
            "embeddings": embed(teacher, transfer),
            "head": head_weights(teacher),
        }
    augmented = AugmentedSet(list(transfer), manifest.num_augmented)
    task = {"transfer": augmented, "class_names": manifest.class_names}
    return Run(folder, {name: call[1] for name, call in calls.items()}, task, clients)


def test_every_method_trains_a_student_that_beats_chance(scenario):
    scores = read_result(scenario.folder).methods
    accuracy = {name: scores[name]["accuracy"] for name in NAMES}
    assert min(accuracy.values()) > 0.3, accuracy  # The largest class has 19% of the samples.


def test_augment_generates_the_samples_of_a_scenario(scenario):
    expected = scenario.task["transfer"]
    assert expected.num_augmented > 500
    samples = fedkd.augment(
        expected.samples[:150], class_names=scenario.task["class_names"]
    ).samples
    test = set(scenario.folder.public_inputs("test"))  # which a scenario also leaves out
    assert [text for text in samples if text not in test] == expected.samples


@pytest.mark.slow
@pytest.mark.parametrize("name", NAMES)
def test_distill_matches_a_scenario_on_non_iid_clients(name, scenario):
    options = {
        "sizes": scenario.per_client("size"),
        "odds": np.column_stack(scenario.per_client("odds")),
        "class_counts": np.stack(scenario.per_client("counts")),
    }
    if name in FOLLOW_UPS:
        options["embeddings"] = scenario.per_client("embeddings")
        options["head_weights"] = scenario.per_client("head")
    teachers = {key: client["probs"] for key, client in scenario.clients.items()}
    result = fedkd.distill(teachers, student=MODEL, method=name, **scenario.task, **options)
    np.testing.assert_allclose(result.soft_labels, scenario.targets[name], atol=1e-5, rtol=0)
    expected = read_result(scenario.folder).methods[name]["accuracy"]
    assert scenario.accuracy(result) == pytest.approx(expected, abs=0.01)

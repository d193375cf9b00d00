"""The student depends on the data, and not on the route by which the replies reach the pipeline.

All runs use the default settings without public data, but stop after two rounds, which are short
for the table. A simulation derives each client's noise from the seed, and the Flower nodes get the
same keys. ``fedkd.distill`` has no rounds, so it is compared with a one-shot run.
"""

from dataclasses import dataclass

import numpy as np
import pandas as pd
import pytest

import fedkd
from clients.client import load_client
from fedkd._utils.files import write_secret
from fedkd._utils.format_version import write_marker
from fedkd.app.scenario.load import parse_scenario
from fedkd.federation.privacy.keystream import PERTURBATION_KEY_FILE
from fedkd.federation.run_directory import RunDirectory
from fedkd.generators import load_generator
from fedkd.methods import anchored_update
from tests.app.prepare.scenarios import hospitals
from tests.end_to_end.small import run
from tests.flower.apps import App

pytestmark = pytest.mark.slow
NUM_SAMPLES = 1500
NUM_CLIENTS = 4
TOLERANCE = 0.01  # mean absolute difference of the probabilities on the test set
CLIENTS = {"count": NUM_CLIENTS, "partition": {"by": "dirichlet", "alpha": 0.5}}


def scenario(kind, root, **tables):
    settings = {
        "clients": CLIENTS,
        "method": [{"name": "knot"}],
        "algorithm": {"rounds": 2},
        **tables,
    }
    if kind == "table":
        defaults = {"teacher.epochs": None, "student.epochs": None, "data.transfer.from": None}
        if "rounds" in settings["algorithm"]:
            defaults |= {"teacher.max_steps": 30, "student.max_steps": 100}
        return hospitals(root, **settings, **defaults, **{"data.transfer.max_samples": NUM_SAMPLES})
    transfer = {"max_samples": NUM_SAMPLES}
    data = {"source": "generated:moods", "max_samples": 1200, "transfer": transfer}
    return parse_scenario({"name": kind, "data": data, "run": {"output_dir": str(root)}} | settings)


@dataclass
class Reference:
    kind: str
    folder: RunDirectory

    def distance(self, student) -> float:
        test = self.folder.public_inputs("test").to_python()
        own = fedkd.load_student(self.folder.root / "student")
        return float(np.abs(student.predict_proba(test) - own.predict_proba(test)).mean())

    @property
    def generator(self):
        return load_generator(self.folder.generator.read_bytes())

    @property
    def class_names(self):
        return list(self.folder.read_manifest().class_names)

    @property
    def clients(self):
        return [load_client(self.folder.client(index)) for index in range(NUM_CLIENTS)]


@pytest.fixture(scope="module", params=["table", "texts"])
def reference(request, tmp_path_factory):
    return Reference(request.param, run(scenario(request.param, tmp_path_factory.mktemp("plain"))))


@pytest.fixture(scope="module")
def one_shot(reference, tmp_path_factory):
    root = tmp_path_factory.mktemp("one-shot")
    folder = run(scenario(reference.kind, root, algorithm={"name": "one-shot"}))
    return Reference(reference.kind, folder)


def student_with(reference, root, **tables):
    return fedkd.load_student(run(scenario(reference.kind, root, **tables)).root / "student")


@pytest.mark.slow
def test_secure_aggregation_leaves_the_student_nearly_unchanged(reference, tmp_path):
    """Masks prevent clipping, which changes little with these honest clients."""
    student = student_with(reference, tmp_path, privacy={"secure_aggregation": True})
    assert reference.distance(student) <= TOLERANCE


def test_masks_change_only_the_limits_on_teachers_in_closed_form(tmp_path, monkeypatch):
    """These teachers take longer steps, so the limits that compare clients change more."""
    monkeypatch.setattr(anchored_update, "MIN_CLIENTS_TO_CLIP", np.inf)
    clients = CLIENTS | {"count": 10}
    reference = Reference("texts", run(scenario("texts", tmp_path / "plain", clients=clients)))
    masked = {"clients": clients, "privacy": {"secure_aggregation": True}}
    assert reference.distance(student_with(reference, tmp_path, **masked)) <= TOLERANCE / 5


def test_distill_gives_the_servers_student(one_shot):
    clients = one_shot.clients
    folders = [one_shot.folder.transfer_predictions / client.config.name for client in clients]
    probs, log_odds, counts = (
        np.array([np.load(folder / f"{name}.npy") for folder in folders], np.float64)
        for name in ("probs", "log_odds", "class_prior")
    )
    student = fedkd.distill(
        list(probs / probs.sum(axis=2, keepdims=True)),
        one_shot.folder.public_inputs("transfer"),
        class_names=one_shot.class_names,
        sizes=np.array([client.num_samples for client in clients]),
        odds=np.exp(log_odds.T),
        class_counts=counts,
        generator=one_shot.generator,
    )
    assert one_shot.distance(student) <= TOLERANCE


def test_own_flower_app_gives_the_simulations_student(tmp_path):
    settings = {"clients.count": NUM_CLIENTS, "algorithm.rounds": 2, "algorithm.bounded": False}
    # Like the app's server, this one has no test set, and holds out some queries instead.
    data = {"source": "generated:moods", "max_samples": 1200, "test_size": 0}
    data["transfer"] = {"max_samples": NUM_SAMPLES}
    reference = Reference("texts", run(scenario("texts", tmp_path, data=data)))
    names = reference.class_names
    settings |= {"labels.keep": names, "data.transfer.from": "synthetic"}
    app = App(tmp_path, settings | {"data.transfer.max_samples": NUM_SAMPLES}, [None] * NUM_CLIENTS)
    for index, client in enumerate(reference.clients):
        own = client.local_data()
        rows = pd.DataFrame({"text": own.inputs.to_python(), "label": np.take(names, own.labels)})
        app.change(index, name=client.config.name, data=rows, num_samples=len(rows))
        write_marker(app.nodes[index].folder)
        key = app.nodes[index].folder / "state" / PERTURBATION_KEY_FILE
        write_secret(key, own.perturbation.key)
    result = app.run()
    assert result.seeds[0].generator.read_bytes() == reference.folder.generator.read_bytes()
    expected = fedkd.load_student(reference.folder.root).predict_proba(rows.text)
    np.testing.assert_allclose(result.student.predict_proba(rows.text), expected, atol=1e-6)

"""An algorithm gets the clients that it asks for, and FD is right when some miss a round."""

from types import SimpleNamespace

import numpy as np
import pytest
import torch

import fedkd
from fedkd.algorithms import ALGORITHMS, Batch, Facts
from fedkd.errors import ReleaseError
from fedkd.federation.server_view import Part, Total
from tests.errors import codes, raises
from tests.federation.toy import toy

pytestmark = pytest.mark.usefixtures("small_clusters")


@pytest.fixture
def run_with(tmp_path, monkeypatch):
    """Return a function that runs the toy algorithm with another server function or client step."""
    # Clients cache a schedule, with its step functions, by the settings. So make those unique.
    scenario = toy(tmp_path, individual=True, mistake=tmp_path.name)
    fedkd.plan(scenario)  # imports the plugin
    algorithm = ALGORITHMS.find("add")

    def run(serve, step=algorithm.add, **overrides):
        def send_and_serve(self, federation):
            federation.send("term", 1, {"x": [1]})
            return serve(federation)

        monkeypatch.setattr(algorithm, "run", send_and_serve)
        monkeypatch.setattr(algorithm, "add", step)
        return fedkd.run(scenario, overrides)

    return run


@pytest.mark.slow
@pytest.mark.parametrize("method", ["sum", "gather"])
@pytest.mark.parametrize("other", [["client-2", "client-3"], ["client-0"], None], ids=str)
def test_step_is_only_repeated_for_the_same_clients(run_with, method, other):
    totals = []

    def serve(federation):
        for among in (["client-0", "client-1"], ("client-1", "client-0")):
            totals.append(federation.sum("add", 1, among)["x"].item())
        getattr(federation, method)("add", 1, other)
        return {}

    with raises(ReleaseError, key="among", code="repeated_step"):
        run_with(serve)
    assert totals == [2, 2]


@pytest.mark.whole_run
def test_unknown_client_is_refused(run_with):
    with raises(ReleaseError, key="among", value=["client-9"]):
        run_with(lambda federation: federation.sum("add", 1, ["client-0", "client-9"]).arrays)


@pytest.mark.slow
@pytest.mark.parametrize("num_asked", [2, 4])
def test_run_says_if_its_scores_omit_clients(run_with, num_asked):
    def step(self, site, term):
        site.model.train(1)
        return term

    result = run_with(lambda f: f.sum("add", 1, f.clients[:num_asked]).arrays, step)
    assert ("clients_without_model" in codes(result.warnings)) == (num_asked < 4)


class ConstantModel:
    """Has one sample of class 0, always predicts ``probs``, and records its distillation target."""

    labels = np.array([0])

    def __init__(self, probs):
        self.probs = probs
        self.target = None

    def logits(self):
        return np.log([self.probs])

    def train(self, epochs, added_loss):
        # With all probability on the other class, the loss is 100 times the target of a class.
        batches = [Batch(-100 * row[None], torch.tensor([0]), None) for row in torch.eye(2)]
        self.target = [added_loss(batch).item() / 100 for batch in batches]


@pytest.mark.parametrize("second_round", ["replies", "is not asked", "reply is lost"])
def test_fd_teaches_a_client_the_mean_of_the_others(tmp_path_factory, second_round):
    algorithm = ALGORITHMS.parse({"name": "fd", "rounds": 3}, "algorithm")
    models = {name: ConstantModel([p, 1 - p]) for name, p in {"a": 0.9, "b": 0.6, "c": 0.2}.items()}
    sites = {
        name: SimpleNamespace(model=model, state_dir=tmp_path_factory.mktemp(name))
        for name, model in models.items()
    }
    inputs = {}

    def take_step(step, index, among):
        event = second_round if index == 2 else "replies"
        asked = "bc" if event == "is not asked" else "abc"
        replies = {name: algorithm.train(sites[name], inputs[name]) for name in asked}
        heard = "abc" if event == "replies" else "bc"
        return Total(tuple(heard), [Part((name,), replies[name]) for name in heard])

    def send(name, index, arrays, to):
        inputs[to] = arrays

    algorithm.run(
        SimpleNamespace(facts=Facts(2, 0), seed=0, clients=list(sites), send=send, sum=take_step)
    )
    assert models["a"].target == pytest.approx([0.4, 0.6])


@pytest.mark.slow
def test_simulated_steps_draw_reproducible_numbers_that_differ_between_clients(run_with, tmp_path):
    def step(self, site, term):
        return {"x": 20 * torch.rand(1).numpy()}

    def serve(federation):
        return {"x": [own["x"].item() for own in federation.gather("add", 1).values()]}

    draws = []
    for seed in (1, 2):
        torch.manual_seed(seed)
        result = run_with(serve, step, **{"run.output_dir": tmp_path / str(seed)})
        draws.append(result.arrays["x"].tolist())
    assert draws[0] == draws[1] and len(set(draws[0])) == 4


@pytest.mark.slow
@pytest.mark.parametrize("name", ["fd", "fedproto"])
def test_only_the_sampled_clients_release_anything(tmp_path, name):
    scenario = toy(tmp_path, name, rounds=4, epochs=1, client_fraction=0.5)
    result = fedkd.run(scenario)
    senders = [entry["client"] for entry in result.seeds[0].records("ledger") if entry["arrays"]]
    assert len(senders) == 4 * 2 and len(set(senders)) > 2
    assert set(result.seeds[0].client_models()) == set(senders)

"""The control `no-exchange` trains exactly as FD does, and nothing leaves or reaches a client."""

import pytest
import torch

import fedkd
from fedkd.models.saved_classifier import load_classifier
from tests.app.run.scores import left_models, skewed_digits
from tests.patients import patients

SAMPLED = {"rounds": 3, "epochs": 2, "clients_per_round": 2}
TEXTS = {"data": {"source": "generated:moods", "max_samples": 200}, "teacher": {"model": "bow"}}


@pytest.fixture(scope="module", params=[{}, TEXTS], ids=["images", "texts"])
def result(request, tmp_path_factory):
    algorithms = [
        {"name": "no-exchange", **SAMPLED},
        {"name": "fd", "weight": 0, "display_name": "unweighted", **SAMPLED},
        {"name": "fd", **SAMPLED},
    ]
    scenario = skewed_digits(tmp_path_factory.mktemp("control"), algorithms, **request.param)
    return fedkd.run(scenario, {"clients.count": 3})


def weights(result, name):
    (run,) = result.experiment(name).seeds
    states = (load_classifier(folder).module.state_dict() for folder in left_models(run))
    return torch.cat([value.flatten() for state in states for value in state.values()])


@pytest.mark.slow
def test_control_equals_fd_without_its_distillation_loss(result):
    assert torch.equal(weights(result, "no-exchange"), weights(result, "unweighted"))
    assert not torch.equal(weights(result, "no-exchange"), weights(result, "fd"))
    assert result.table.client_steps.nunique() == 1


@pytest.mark.slow
def test_control_sends_and_receives_nothing(result):
    (run,) = result.experiment("no-exchange").seeds
    entries = list(run.records("ledger"))
    assert not any(entry["arrays"] for entry in entries)
    replies = [entry for entry in entries if entry["kind"] != "describe"]
    assert [entry["metric_names"] for entry in replies] == [["round"]] * 3 * 2
    assert not list(run.clients.glob("*/inputs/*"))


@pytest.mark.slow
def test_control_joins_a_comparison_that_asks_for_synthetic_queries(tmp_path):
    def score(name, transfer):
        algorithms = [{"name": "one-shot"}, {"name": "no-exchange", "rounds": 1, "epochs": 1}]
        rows = patients(300).rename(columns={"outcome": "label"})
        scenario = {
            "data": {"source": rows, "input_type": "table", "transfer": transfer},
            "algorithm": algorithms,
            "method": [{"name": "cross-entropy"}],
            "clients": {"count": 2},
            "run": {"output_dir": str(tmp_path / name), "baselines": False},
        }
        return fedkd.run(scenario).table.loc["no-exchange", "client_own_accuracy"]

    size = {"max_samples": 100}
    assert score("explicit", size | {"from": "synthetic"}) == score("default", size)

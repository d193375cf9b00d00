"""End-to-end tests of multi-round co-distillation."""

from typing import Any

import numpy as np
import pytest
import torch
from flwr.app import Context, Message

from clients.app import app
from clients.teachers.retraining import train_on_soft_labels
from fedkd._utils.files import read_json
from fedkd.algorithms.consensus import ConsensusRounds
from fedkd.app.report.history import read_history
from fedkd.app.report.page import write_report
from fedkd.app.report.sections.rounds import rounds_section
from fedkd.app.run.task_type import make_plan
from fedkd.data.samples import Samples
from fedkd.data.split.server_data import ServerDataset
from fedkd.errors import DataError, ScenarioError
from fedkd.federation.privacy.accountant import PrivacyEvent, compute_epsilon
from fedkd.federation.privacy.guarantee import guarantees_by_client
from fedkd.federation.protocol.messages import parse_request
from fedkd.federation.run_directory import RunDirectory
from fedkd.models import saved_classifier
from fedkd.models.training.trainer import predict_proba
from fedkd.results.seed_result import read_result
from tests.app.run.scores import accuracies, left_models
from tests.end_to_end.rounds_loop import ReferenceClient, fedmd
from tests.end_to_end.small import PowerCutError, power_cut, run, same_result, small
from tests.errors import events, raises

METHODS = [{"name": "cross-entropy"}]


def rounds_scenario(out, rounds: dict[str, Any], **changes: Any):
    return small(out, public=True, method=METHODS, algorithm=rounds, **changes)


def round_history(folder: RunDirectory) -> list[Any]:
    """Return the per-round metrics, without byte counts, which depend on repeated requests."""
    rounds = read_json(folder.result)["rounds"]
    return [{name: value for name, value in r.items() if name != "bytes"} for r in rounds]


def same_history(one: RunDirectory, two: RunDirectory) -> bool:
    """Return whether two runs have identical results in every round."""
    return same_result(one, two) and round_history(one) == round_history(two)


@pytest.fixture(scope="module")
def three_rounds(tmp_path_factory) -> RunDirectory:
    return run(rounds_scenario(tmp_path_factory.mktemp("three"), {"rounds": 3}))


@pytest.mark.slow
def test_single_consensus_round_equals_one_shot_run(public_run, tmp_path):
    folder = run(small(tmp_path, public=True, algorithm={"name": "consensus", "rounds": 1}))
    assert same_result(public_run, folder)
    assert not read_json(folder.result)["rounds"]


@pytest.mark.slow
def test_codistillation_improves_teachers_and_student(three_rounds):
    rounds = read_json(three_rounds.result)["rounds"]
    before, after = (
        np.array([client["accuracy"] for client in rounds[index]["clients"].values()])
        for index in (0, 2)
    )
    assert len(before) == 4 and (after > before).all()
    students = [metrics["students"]["cross-entropy"]["accuracy"] for metrics in rounds]
    assert students[2] > students[0]
    assert (
        three_rounds.root.joinpath("student")
        .resolve()
        .is_relative_to(three_rounds.root / "rounds" / "2")
    )


@pytest.mark.slow
def test_personalized_model_outperforms_local_only_model(three_rounds):
    result = read_json(three_rounds.result)
    for index, metrics in enumerate(result["clients"].values()):
        personal = (three_rounds.client(index) / "personal").resolve()
        assert saved_classifier.load_classifier(personal).num_classes == 7
        assert metrics["local_test"]["accuracy"] > metrics["local_only"]["accuracy"]


@pytest.mark.slow
def test_client_keeps_its_last_teacher_even_if_it_is_worse(tmp_path, monkeypatch):
    def learn_wrong_labels(client, samples, targets):
        teacher = train_on_soft_labels(client, samples, targets)
        for parameter in list(teacher.module.parameters())[-2:]:
            parameter.data.neg_()
        return teacher

    name = "clients.teachers.classifier_client.train_on_soft_labels"
    monkeypatch.setattr(name, learn_wrong_labels)
    folder = run(rounds_scenario(tmp_path, {"name": "consensus", "rounds": 2}))
    first, last = (
        accuracies(folder, left_models(folder, name)) for name in ("teacher", "rounds/1/teacher")
    )
    assert (last[:, 0] < first[:, 0] - 0.2).all()
    scores = read_result(folder).client_scores["final"].values()
    assert [client["own_accuracy"] for client in scores] == pytest.approx(last[:, 0])


@pytest.mark.slow
def test_report_includes_gain_per_client(three_rounds):
    page = write_report(three_rounds.root.parent).read_text(encoding="utf-8")
    assert 'download="gains.csv"' in page and 'id="degraded-clients"' not in page


@pytest.mark.slow
def test_report_has_the_exact_scores_of_the_saved_teachers(three_rounds):
    first, last = (
        accuracies(three_rounds, left_models(three_rounds, name))
        for name in ("teacher", "personal")
    )
    result = read_result(three_rounds)
    reported = [client["local_only"]["accuracy"] for client in result.clients.values()]
    assert reported != pytest.approx(first[:, 0], abs=1e-3), "the clients' own scores have noise"
    section = "".join(rounds_section([result]).split())
    for before, after in zip(first[:, 0], last[:, 0], strict=True):
        assert f"<td>{before:.3f}</td><td>{after:.3f}</td>" in section.replace("<wbr>", "")
    curve = [(m.client_own_accuracy, m.client_all_accuracy) for m in read_history(three_rounds)]
    np.testing.assert_allclose(curve[::2], [first.mean(axis=0), last.mean(axis=0)])


@pytest.mark.slow
def test_codistillation_replies_contain_only_sample_count(three_rounds):
    kinds = {entry["kind"] for entry in three_rounds.records("ledger")}
    assert kinds == {"describe", "train", "send", "codistill", "probabilities", "evaluate"}
    entries = [entry for entry in three_rounds.records("ledger") if entry["kind"] == "codistill"]
    assert len(entries) == 8 and all(entry["metric_names"] == ["num_samples"] for entry in entries)


# Crash points in round 1, and during co-distillation and prediction in rounds 2 and 3.
@pytest.mark.parametrize(
    ("index", "offset"),
    [(0, 12), (1, 12), pytest.param(1, 21, marks=pytest.mark.slow), (2, 11), (2, 36)],
)
@pytest.mark.slow
def test_run_resumes_identically_after_crash_in_any_round(index, offset, three_rounds, tmp_path):
    messages_per_round = sum("direction" in entry for entry in three_rounds.records("wire")) // 3
    scenario = rounds_scenario(tmp_path, {"rounds": 3})
    with pytest.raises(PowerCutError):
        run(scenario, tap=power_cut(index * messages_per_round + offset))
    assert not RunDirectory(scenario.folder(0)).done
    assert same_history(three_rounds, run(scenario))


@pytest.mark.slow
def test_rounds_use_different_samples_and_clients(tmp_path):
    rounds = {"rounds": 2, "samples_per_round": 70, "clients_per_round": 3}
    folder = run(rounds_scenario(tmp_path, rounds))
    rows = {
        (entry["request"].endswith("/round-1"), *entry["row_range"])
        for entry in folder.records("ledger")
        if entry["request"].startswith("predict/transfer")
    }
    assert rows == {(False, 0, 70), (True, 70, 140)}
    participants = [
        sorted(path.name for path in folder.at_round(index).transfer_predictions.iterdir())
        for index in (0, 1)
    ]
    assert [len(clients) for clients in participants] == [3, 3] and participants[0] != participants[
        1
    ]


@pytest.mark.slow
def test_rounds_match_reference_fedmd_implementation(tmp_path, monkeypatch):
    sent = {}

    def record_consensus(client, samples, consensus):
        sent[client.round] = torch.tensor(consensus)
        return train_on_soft_labels(client, samples, consensus)

    monkeypatch.setattr("clients.teachers.classifier_client.train_on_soft_labels", record_consensus)
    settings = {"model": "mlp", "hidden_sizes": [8], "epochs": 3}
    settings |= {"batch_size": 64, "learning_rate": 0.005}
    scenario = small(
        tmp_path,
        data={"source": "sklearn:digits", "transfer": {"from": "transfer"}},
        labels={},
        clients={"count": 3},
        teacher=settings,
        student=settings,
        method=[{"name": "cross-entropy", "weights": "uniform"}],
        aggregation={"prior_correction": "none", "instance_weights": "none"},
        release={"encoding": "float32"},
        algorithm={"name": "consensus", "rounds": 3, "digest_epochs": 2, "revisit_epochs": 2},
    )
    folder = run(scenario)
    clients = []
    for index, name in enumerate(read_json(folder.root / "federation.json")["clients"]):
        client_dir = folder.client(index)
        rows = Samples.read(client_dir / "private.jsonl")
        teacher = saved_classifier.load_classifier(client_dir / "teacher")
        vectors = torch.from_numpy(teacher.embed(rows.inputs))
        clients.append(ReferenceClient(name, teacher.module, vectors, torch.tensor(rows.label)))
    public = torch.from_numpy(teacher.embed(folder.public_inputs("transfer")))
    fedmd(clients, public, [sent[1], sent[2]], seed=0, epochs=2, lr=0.005)
    for index, client in enumerate(clients):
        actual = saved_classifier.load_classifier(
            folder.client(index) / "rounds/2/teacher"
        ).module.state_dict()
        for name, tensor in client.network.state_dict().items():
            torch.testing.assert_close(actual[name], tensor, rtol=0, atol=1e-5)


DP_SGD = {"name": "dp-sgd", "noise_multiplier": 1.0, "steps": 5}
SMALL = {"model": "bow", "num_features": 512}  # DP-SGD updates are dense.


def epsilon_spent(folder: RunDirectory) -> dict[str, float]:
    guarantees = guarantees_by_client(folder.records("ledger"))
    return {client: guarantee.epsilon for client, guarantee in guarantees.items()}


@pytest.mark.slow
def test_dp_sgd_epsilon_composes_over_rounds_with_private_training(tmp_path):
    costs = {}
    for name, rounds in {
        "one": {"rounds": 1},
        "first-round": {"rounds": 3, "revisit_epochs": 0},
        "every-round": {"rounds": 3},
    }.items():
        privacy = {"mechanism": DP_SGD}
        costs[name] = epsilon_spent(
            run(rounds_scenario(tmp_path / name, rounds, privacy=privacy, teacher=SMALL))
        )
    assert costs["first-round"] == costs["one"]
    event = PrivacyEvent("gaussian", DP_SGD["noise_multiplier"], 3 * DP_SGD["steps"])
    assert set(costs["every-round"].values()) == {compute_epsilon([event], 1e-5)}


@pytest.mark.slow
@pytest.mark.usefixtures("noisy_label")
def test_prediction_noise_epsilon_composes_over_rounds(tmp_path):
    privacy = {"mechanism": {"name": "noisy-label", "noise_scale": 2.0}}
    override = [{"clients": ["work"], "allow": ["defaults", "-codistillation"]}]
    scenario = rounds_scenario(tmp_path, {"rounds": 2}, privacy=privacy | {"override": override})
    folder = run(scenario)
    both, once = (
        compute_epsilon([PrivacyEvent("gaussian", 2.0 / 2**0.5, rows)], 1e-5) for rows in (300, 150)
    )
    costs = epsilon_spent(folder)
    assert costs.pop("work") == pytest.approx(once), "an unchanged teacher repeats its release"
    assert list(costs.values()) == pytest.approx([both] * 3)
    page = write_report(scenario.folder()).read_text(encoding="utf-8")
    assert 'download="rounds.csv"' in page and 'download="gains.csv"' in page
    folder.client_scores.unlink()  # Those gains are the simulator's. The clients reported none.
    assert 'download="gains.csv"' not in write_report(scenario.folder()).read_text(encoding="utf-8")


@pytest.mark.slow
def test_rounds_stop_when_privacy_budget_is_exhausted(tmp_path):
    privacy = {"mechanism": DP_SGD}
    twice = epsilon_spent(
        run(rounds_scenario(tmp_path / "two", {"rounds": 2}, privacy=privacy, teacher=SMALL))
    )
    capped = privacy | {"epsilon": max(twice.values()) + 1e-6}
    scenario = rounds_scenario(tmp_path / "four", {"rounds": 4}, privacy=capped, teacher=SMALL)
    folder = run(scenario)
    assert epsilon_spent(folder) == twice
    assert len(read_json(folder.result)["rounds"]) == 2
    assert events(folder, code="rounds_out_of_budget", num_rounds=2)


@pytest.mark.slow
def test_late_client_joins_next_round(tmp_path):
    def late(message: Message, context: Context) -> Message:
        first = "round_number" not in parse_request(message.content)
        if first and context.node_config["partition-id"] == 3:
            raise RuntimeError("client is offline")
        return app(message, context)

    clients = {"count": 4, "partition": {"by": "domain"}, "quorum": 3}
    scenario = rounds_scenario(tmp_path, {"rounds": 2}, clients=clients)
    folder = run(scenario, client_app=late)  # type: ignore[arg-type]
    present = [
        {path.name for path in folder.at_round(n).transfer_predictions.iterdir()} for n in (0, 1)
    ]
    (name,) = present[1] - present[0]
    assert name == "work" and len(present[1]) == 4
    requests = [e["request"] for e in folder.records("ledger") if e["client"] == name]
    assert requests[1:4] == [
        f"train/{name}/round-1",
        f"send/consensus-1/{name}/0/round-1",
        f"codistill/{name}/round-1",
    ]


@pytest.mark.parametrize(
    ("scores", "patience", "stops"),
    [([1], 1, False), ([1, 1], 1, True), ([1, 3, 2], 2, False), ([1, 3, 2, 2.5], 2, True)],
)
def test_patience_counts_rounds_since_the_best_score(scores, patience, stops):
    assert ConsensusRounds(patience=patience).should_stop(scores) == stops


@pytest.mark.slow
def test_early_stopping_follows_the_likelihood_of_the_server_validation_set(tmp_path, monkeypatch):
    monkeypatch.setattr("server.classifier_server.prune_student", lambda _: None)
    rounds = {"rounds": 9, "patience": 1, "clients_per_round": 1}
    folder = run(rounds_scenario(tmp_path, rounds, server={"max_samples": 100}))
    validation = ServerDataset.read(folder.server).validation
    losses = []
    for index in range(len(read_json(folder.result)["rounds"])):
        student = saved_classifier.load_classifier(folder.at_round(index).student("cross-entropy"))
        probs = predict_proba(student, validation.inputs)
        losses.append(-np.log(probs[np.arange(len(probs)), validation.label]).mean())
    assert (np.diff(losses[:-1]) < 0).all() and losses[-1] >= losses[-2]
    assert events(folder, code="early_stopping", num_rounds=len(losses))


@pytest.mark.parametrize(
    ("changes", "error", "key"),
    [
        ({"algorithm": {"patience": 1}}, ScenarioError, "algorithm.patience"),
        ({"algorithm": {"samples_per_round": 60}}, DataError, "algorithm.samples_per_round"),
        (
            {"algorithm": {"client_fraction": 0.5}, "clients": {"count": 4, "quorum": 3}},
            ScenarioError,
            "clients.quorum",
        ),
        (
            {"algorithm": {"rounds": 2}, "method": [{"name": "lelp"}]},
            ScenarioError,
            "method.0.name",
        ),
        (
            {"algorithm": {"client_fraction": 0.8}, "privacy": {"secure_aggregation": True}},
            ScenarioError,
            "algorithm.client_fraction",
        ),
    ],
)
def test_plan_rejects_settings_incompatible_with_rounds(changes, error, key, tmp_path):
    with raises(error, key=key):
        make_plan(small(tmp_path, public=True, **{"method": METHODS} | changes))

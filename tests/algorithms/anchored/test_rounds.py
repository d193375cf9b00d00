"""Anchored rounds in whole runs: their gain, when they stop, and who takes part."""

from collections import Counter
from dataclasses import replace

import numpy as np
import pytest

import fedkd
from fedkd.algorithms.anchored import TEACHING, VALIDATION, AnchoredRounds
from fedkd.app.report.page import write_report
from fedkd.app.run.task_type import make_plan
from fedkd.app.scenario.load import load_scenario
from fedkd.federation._flower.serde import decode_content
from fedkd.federation.releases import STATISTICS
from fedkd.federation.run_directory import RunDirectory
from fedkd.methods.anchored_update import Updater
from fedkd.methods.kd import KD
from fedkd.models.training.divergence import tolerate_divergence
from fedkd.models.training.trainer import predict_proba
from fedkd.results.seed_result import read_result
from tests.algorithms.anchored.skewed_federation import (
    CLIENTS,
    DATA,
    FAST,
    SECURE,
    FaultyClient,
    accuracy,
    anchoring_clients,
    held_out_losses,
    kept_round,
    round_accuracies,
    skewed,
    step_dir,
    teachers,
    validators,
    warned,
)
from tests.algorithms.replay import in_memory
from tests.end_to_end.hostile import edit_array
from tests.end_to_end.small import PowerCutError, run, same_result
from tests.errors import codes, events
from tests.federation.step_requests import SEND, request_stage

NAMES = [f"client-{index}" for index in range(4)]
GAIN = 0.05  # in accuracy over student 0, about half of what two rounds give
RELEASES = (*STATISTICS.built_in(), VALIDATION, TEACHING)
STAGES = (SEND, *RELEASES)


@pytest.fixture(scope="module")
def plain(tmp_path_factory) -> RunDirectory:
    return run(skewed(tmp_path_factory.mktemp("plain")))


@pytest.fixture(scope="module")
def secure(tmp_path_factory) -> RunDirectory:
    return run(skewed(tmp_path_factory.mktemp("secure"), privacy=SECURE))


@pytest.mark.slow
@pytest.mark.long
def test_default_rounds_beat_student_0_on_skewed_data(tmp_path):
    model = {"model": "mlp"}
    tables = {"data": DATA, "clients": CLIENTS, "teacher": model, "student": model}
    settings = {"name": "defaults", "seeds": [0], "method": "knot", **tables}
    (folder,) = fedkd.run(settings, {"run.output_dir": str(tmp_path), "run.baselines": False}).seeds
    losses = held_out_losses(folder)
    assert 3 <= len(losses) <= 6
    assert kept_round(folder) == np.argmin(losses)
    assert accuracy(folder) > round_accuracies(folder)[0] + 0.1


@pytest.mark.slow
def test_plan_estimates_the_upload_of_all_rounds(plain):
    planned = make_plan(load_scenario(plain.scenario)).clients[0].sent_bytes
    recorded = sum(e["wire_bytes"] for e in plain.records("ledger") if e["client"] == NAMES[0])
    assert recorded == pytest.approx(planned, rel=0.15)
    assert read_result(plain).bytes[NAMES[0]]["up"] < planned


@pytest.mark.slow
@pytest.mark.parametrize(
    ("learning_rate", "privacy"), [(10.0, {}), (1e-9, {}), (1e30, SECURE)], ids=str
)
@tolerate_divergence()  # as deployed clients do
def test_harmful_useless_or_diverged_teachers_leave_student_0_in_place(
    tmp_path, learning_rate, privacy
):
    teacher = FAST | {"learning_rate": learning_rate}
    student = FAST | {"max_steps": 100}  # Student 0 must not gain from training alone.
    folder = run(skewed(tmp_path, teacher=teacher, student=student, privacy=privacy))
    assert accuracy(folder) == pytest.approx(round_accuracies(folder)[0], abs=0.03)
    assert not events(folder, event="unusable reply")
    assert (folder.client(0) / "errors.log").is_file() == (learning_rate == 1e30)
    if learning_rate == 10:
        assert kept_round(folder) == 0 and len(held_out_losses(folder)) == 3
        assert ">discarded<" in write_report(folder.root.parent).read_text()


@pytest.mark.slow
@pytest.mark.parametrize("privacy", [{}, SECURE], ids=str)
@pytest.mark.usefixtures("small_clusters")
def test_rounds_run_with_a_dozen_held_out_samples(tmp_path, privacy):
    tables = {"data": DATA | {"max_samples": 120}, "clients": {"count": 3}, "privacy": privacy}
    tables["teacher"] = FAST | {"max_steps": 10}
    folder = run(skewed(tmp_path, **tables))
    assert len(anchoring_clients(folder)) == 3
    assert None not in held_out_losses(folder)


@pytest.mark.slow
def test_method_without_a_loss_gains_nothing_from_the_first_methods_student(
    plain, tmp_path, monkeypatch
):
    monkeypatch.setattr(KD, "loss", lambda self, logits, targets, indices: 0 * logits.sum())
    nothing = {"name": "kd", "temperature": 2.0, "calibration": "none"}
    scenario = skewed(tmp_path, method=[{"name": "cross-entropy"}, nothing])
    folder = run(scenario)
    first, second = read_result(folder).methods.values()
    assert second["accuracy"] < 0.56 < first["accuracy"]
    assert first["nll"] == read_result(plain).methods["cross-entropy"]["nll"]


@pytest.mark.slow
def test_secure_aggregation_gives_the_rounds_of_a_plain_run_without_clipping(
    secure, tmp_path, monkeypatch
):
    """Clipping and the increase limit need each client's own change, so masks take those away."""
    monkeypatch.setattr("fedkd.aggregation.anchored_targets.CLIP_FACTOR", np.inf)
    plan = Updater.plan
    monkeypatch.setattr(Updater, "plan", lambda *args: replace(plan(*args), min_gain_share=0.0))
    plain = run(skewed(tmp_path))
    assert not any(record["clipped"] for record in read_result(secure).rounds)
    assert held_out_losses(secure) == pytest.approx(held_out_losses(plain), abs=0.005)
    assert round_accuracies(secure) == pytest.approx(round_accuracies(plain), abs=0.01)
    assert accuracy(secure) == pytest.approx(accuracy(plain), abs=0.01)
    assert {name for entry in secure.records("ledger") for name in entry["arrays"]} == {"masked"}


@pytest.mark.slow
@pytest.mark.parametrize("stage", [(TEACHING, 2), (VALIDATION, 3)], ids=str)
def test_dropout_ends_secure_rounds_and_keeps_the_best_student(secure, tmp_path, stage):
    dropout = FaultyClient(1, lambda *request: request == stage)
    folder = run(skewed(tmp_path, privacy=SECURE), client_app=dropout)
    assert held_out_losses(folder)[:2] == held_out_losses(secure)[:2]
    assert kept_round(folder) == 1 and warned(folder, "rounds_interrupted")
    assert accuracy(folder) > round_accuracies(folder)[0] + GAIN / 2
    assert all(e["clients"] == NAMES for e in events(folder, event="secure aggregation"))
    write_report(folder.root.parent)


@pytest.mark.slow
def test_client_that_misses_a_round_costs_only_its_contribution_and_rejoins(plain, tmp_path):
    folder = run(skewed(tmp_path), client_app=FaultyClient(0, lambda _, index: index == 2))
    assert [teachers(folder, index) for index in (1, 2)] == [NAMES, NAMES[1:]]
    assert [validators(folder, index) for index in range(3)] == [NAMES, NAMES[1:], NAMES]
    assert warned(folder, "missing_replies", step=TEACHING, clients=NAMES[:1])
    for name in NAMES[1:]:
        actual, expected = (
            np.load(step_dir(each, 2) / "predictions" / name / "probs.npy")
            for each in (folder, plain)
        )
        np.testing.assert_array_equal(actual, expected)
    assert accuracy(folder) == pytest.approx(accuracy(plain), abs=0.03)


@pytest.mark.slow
def test_sampled_clients_improve_the_student(plain, tmp_path):
    federation = in_memory(plain, tmp_path, AnchoredRounds(rounds=3, clients_per_round=2))
    federation.run()
    groups = [federation.totals[TEACHING, index].clients for index in (1, 2, 3)]
    assert {len(group) for group in groups} == {2} and len(set(groups)) > 1
    (validators,) = {federation.totals[VALIDATION, index].clients for index in (1, 2, 3, 4)}
    assert len(validators) < len(NAMES)
    probs = predict_proba(federation.students.final, plain.public_inputs("test"))
    correct = probs.argmax(axis=1) == np.load(plain.test_labels)["test"]
    assert correct.mean() > round_accuracies(plain)[0] + GAIN / 2


class CrashAtEachStage:
    """A message hook that crashes the server at the first request of each stage of a round."""

    def __init__(self) -> None:
        self.stages: set[tuple[str, int]] = set()
        self.requests: list[tuple[str, int, str]] = []

    def __call__(self, direction, message, data) -> None:
        if direction == "down":
            fields = decode_content(data).config_records["request"]
            stage = request_stage(message)
            if stage[0] in STAGES and stage[1] and stage not in self.stages:
                self.stages.add(stage)
                raise PowerCutError
            self.requests.append((*stage, fields["request_id"]))


@pytest.mark.slow
@pytest.mark.parametrize("reference", ["plain", "secure"])
def test_run_resumed_at_each_stage_has_the_same_student_and_repeats_no_release(
    reference, request, tmp_path
):
    scenario = skewed(tmp_path, privacy=SECURE if reference == "secure" else {})
    tap = CrashAtEachStage()
    num_crashes = 0
    while not RunDirectory(scenario.folder(0)).done:
        try:
            run(scenario, tap=tap)
        except PowerCutError:
            num_crashes += 1
    assert num_crashes >= 8
    assert same_result(RunDirectory(scenario.folder(0)), request.getfixturevalue(reference))
    assert max(Counter(r for r in tap.requests if r[0] in RELEASES).values()) == 1


@pytest.mark.slow
def test_federation_mixes_a_declining_client_a_correction_and_anchored_teachers(tmp_path):
    scenario = skewed(
        tmp_path,
        algorithm={"rounds": 3},
        teacher=FAST | {"override": [{"clients": [2], "hidden_sizes": [24]}]},
        privacy={
            "override": [{"clients": [0], "allow": ["defaults", "-anchored_rounds", "-validation"]}]
        },
    )
    assert "rounds_declined" in codes(make_plan(scenario).warnings)
    folder = run(scenario)
    assert warned(folder, "rounds_declined", clients=NAMES[:1])
    assert read_result(folder).has_independent_teachers
    assert anchoring_clients(folder) == set(NAMES[1:])
    for name in ("inputs", "steps"):
        assert [(folder.client(index) / name).exists() for index in (0, 1)] == [False, True]
    assert accuracy(folder) > round_accuracies(folder)[0] + GAIN / 2


@pytest.mark.slow
def test_one_declining_client_rules_out_secure_rounds_for_all(tmp_path):
    privacy = SECURE | {
        "override": [{"clients": [0], "allow": ["defaults", "-anchored_rounds", "-validation"]}]
    }
    scenario = skewed(tmp_path, privacy=privacy)
    forecast = make_plan(scenario)
    assert "no_validation" in codes(forecast.warnings)
    assert "anchored_rounds" not in codes(text for _, text in forecast.releases)
    folder = run(scenario)
    assert warned(folder, "no_validation")
    assert not anchoring_clients(folder)


@pytest.mark.slow
def test_impossible_secure_validation_is_discarded(tmp_path):
    liar = FaultyClient(
        0,
        lambda name, index: name == VALIDATION and index > 1,
        edit_array(lambda masked: masked - np.uint32(80_000), "masked"),
    )
    folder = run(skewed(tmp_path, privacy=SECURE), client_app=liar)
    assert warned(folder, "round_failed", round=2, step=VALIDATION)
    assert kept_round(folder) == 0


@pytest.mark.slow
def test_student_of_each_round_can_be_loaded(plain):
    student = fedkd.load_student(plain.at_round(0).student("cross-entropy"))
    probs = student.predict_proba(plain.public_inputs("test").to_python())
    correct = probs.argmax(axis=1) == np.load(plain.test_labels)["test"]
    assert correct.mean() == pytest.approx(round_accuracies(plain)[0], abs=0.002)


@pytest.mark.slow
def test_secure_rounds_on_public_queries_go_on_without_a_client_that_the_first_sum_lacks(tmp_path):
    scenario = skewed(
        tmp_path,
        data=DATA | {"transfer": {"from": "train", "max_samples": 300, "num_augmented": 0}},
        clients={"count": 5, "quorum": 4},
        algorithm={"rounds": 2, "name": "anchored"},
        privacy=SECURE,
    )
    folder = run(scenario, client_app=FaultyClient(4, lambda name, _: name == "train"))
    assert None not in held_out_losses(folder) and len(held_out_losses(folder)) > 1
    assert all(e["clients"] == NAMES for e in events(folder, event="secure aggregation"))


@pytest.mark.slow
def test_rounds_need_no_test_set(tmp_path):
    folder = run(skewed(tmp_path, data=DATA | {"test_size": 0}))
    losses = held_out_losses(folder)
    assert losses[kept_round(folder)] < losses[0]
    assert next(iter(read_result(folder).methods.values()))["agreement"] > 0.85
    assert ">kept<" in write_report(folder.root.parent).read_text()


@pytest.mark.slow
def test_impossible_validation_is_refused_and_its_sender_still_teaches(plain, tmp_path):
    liar = FaultyClient(0, lambda name, _: name == VALIDATION, edit_array(np.negative, "losses"))
    folder = run(skewed(tmp_path), client_app=liar)
    assert len(events(folder, code="impossible_sums", client=NAMES[0])) == 3
    assert validators(folder, 2) == NAMES[1:]
    assert round_accuracies(folder) == round_accuracies(plain)

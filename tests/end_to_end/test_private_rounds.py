"""Simulated runs in which private votes share the DP budget of the statistics."""

import dp_accounting
import numpy as np
import pytest

import fedkd
from fedkd._utils.files import write_json
from fedkd.algorithms.votes import VOTES
from fedkd.app.report.leakage import describe_choices
from fedkd.app.report.page import render_report
from fedkd.app.report.summary import summarize
from fedkd.app.run.run_files import prepare_run
from fedkd.app.run.task_type import make_plan
from fedkd.attacks.canary import audit_canaries
from fedkd.errors import ModelError, PolicyError, ScenarioError
from fedkd.federation.privacy.discrete_gaussian import NoiseShare
from fedkd.federation.progress import read_rounds
from fedkd.methods.kd import KD
from fedkd.results.seed_result import read_result
from fedkd.results.seed_warnings import describe_shortfall
from tests.algorithms.anchored.skewed_federation import FaultyClient
from tests.app.deploy.reviews import write_csv
from tests.app.prepare.scenarios import build, hospitals, shops
from tests.end_to_end.dropouts import DropoutClients
from tests.end_to_end.hostile import edit_array
from tests.end_to_end.small import PowerCutError, run
from tests.errors import codes, raises
from tests.patients import patients

QUICK = {
    "student.hidden_sizes": [32],
    "student.epochs": 10,
    "student.batch_size": 64,
    "run.baselines": False,
}
FORCED = QUICK | {
    "privacy.epsilon": 1,
    "privacy.statistics_only": False,
    "algorithm.rounds": 2,
    "run.chunk_size": 200,
    "method": [{"name": "knot"}, {"name": "logit-average"}],
}
DECLINED = {
    "privacy.epsilon": 8,
    "privacy.override": [{"clients": [1], "allow": ["defaults", "-votes"]}],
}


def interaction(size):
    """Return patients whose outcome no classifier of per-column statistics gets right."""
    rows = patients(size)
    is_ill = (rows.age > 55) ^ ((rows.smoker == 1) & (rows.ward != "north"))
    return rows.assign(outcome=np.where(is_ill, "ill", "well"))


def charges(folder, client="client-0"):
    return [e for e in folder.records("ledger") if e["client"] == client and e["event"]]


def accuracy(folder):
    return next(iter(read_result(folder).methods.values()))["accuracy"]


@pytest.fixture(scope="module")
def forced(tmp_path_factory):
    scenario = hospitals(tmp_path_factory.mktemp("forced"), **FORCED)
    return scenario, run(scenario)


@pytest.fixture(scope="module")
def chosen(tmp_path_factory):
    """A run whose budget is large enough, and the settings that give it."""
    changes = QUICK | {"privacy.epsilon": 8, "privacy.secure_aggregation": True}
    changes |= {"data.transfer.max_samples": 1000, "run.chunk_size": 1000}
    return changes, run(hospitals(tmp_path_factory.mktemp("chosen"), interaction(3000), **changes))


@pytest.mark.parametrize(("name", "epsilon", "num_rounds"), [("forced", 1, 2), ("chosen", 8, 8)])
def test_total_epsilon_equals_an_independent_composition(request, name, epsilon, num_rounds):
    _, folder = request.getfixturevalue(name)
    entries = charges(folder)
    kinds = ["table_statistics", *["votes"] * num_rounds]
    assert [entry["kind"] for entry in entries] == kinds
    assert {bool(entry["event"].get("num_honest")) for entry in entries} == {name == "chosen"}
    accountant = dp_accounting.pld.PLDAccountant(value_discretization_interval=1e-3)
    for entry in entries:
        accountant.compose(dp_accounting.GaussianDpEvent(entry["event"]["noise"]))
    assert accountant.get_epsilon(1e-5) == pytest.approx(epsilon, rel=2e-3)
    assert entries[-1]["epsilon_spent"] == pytest.approx(epsilon, rel=1e-3)
    assert entries[-1]["epsilon_spent"] <= epsilon


@pytest.mark.slow
def test_votes_beat_the_statistics_with_the_whole_budget(chosen, tmp_path):
    changes, folder = chosen
    alone = run(
        hospitals(tmp_path, interaction(3000), **changes, **{"privacy.statistics_only": True})
    )
    assert accuracy(folder) > accuracy(alone) + 0.02
    facts = [(r.has_teachers, r.statistics_share < 1) for r in map(read_result, (folder, alone))]
    assert facts == [(True, True), (False, False)]
    assert all(set(entry["arrays"]) <= {"masked"} for entry in folder.records("ledger"))


@pytest.mark.parametrize("silenced", ["", "all", "votes"])
def test_canary_audit_over_all_rounds_refutes_epsilon_only_without_noise(
    forced, monkeypatch, silenced
):
    add_to = NoiseShare.add_to
    noise = charges(forced[1])[-1]["event"]["noise"]

    def broken(share, values, stream):
        is_silent = silenced == "all" or (silenced == "votes" and share.noise_multiplier == noise)
        return values if is_silent else add_to(share, values, stream)

    monkeypatch.setattr(NoiseShare, "add_to", broken)
    (found,) = audit_canaries(forced[1].records("ledger"), seed=0).values()
    assert (found["canary"].epsilon_lower_adjusted > 1) == bool(silenced)


def test_interrupted_run_adds_the_charged_noise_once_and_gives_the_same_students(
    forced, tmp_path, monkeypatch
):
    scenario = hospitals(tmp_path, **FORCED)
    add_to = NoiseShare.add_to
    draws = {}

    def record(share, values, stream):
        noisy = add_to(share, values, stream)  # A simulation replays bitwise identically.
        draws.setdefault(stream.name, set()).add((share.noise_multiplier, noisy.tobytes()))
        return noisy

    def interrupt(direction, message, data):
        if direction == "up" and message.metadata.message_type == "train.step":
            raise PowerCutError

    monkeypatch.setattr(NoiseShare, "add_to", record)
    with pytest.raises(PowerCutError):
        run(scenario, tap=interrupt)
    folder = run(scenario)
    charged = [entry["event"]["noise"] for entry in folder.records("ledger") if entry["event"]]
    assert sorted(noise for noises in draws.values() for noise, _ in noises) == sorted(charged)
    assert len(draws) == len(charged)
    assert read_result(folder).hashes == read_result(forced[1]).hashes


def test_run_can_be_reported(forced):
    _, folder = forced
    result = read_result(folder)
    assert result.contents == ["statistics", "gradients"]
    assert {"noisy_votes", "dp_rounds"} <= set(codes(describe_choices([result])))
    assert render_report([result], summarize([result]))


@pytest.mark.slow
def test_votes_restore_most_of_the_rate_of_a_rare_class_of_texts(tmp_path):
    rng = np.random.default_rng(0)
    is_rare = rng.random(9000) < 0.03
    words = np.array([f"w{index:03}x" for index in range(300)])
    usual = 1 / np.arange(1, 301)
    weights = np.stack([usual, usual * np.exp(rng.normal(size=300))])
    weights /= weights.sum(axis=1, keepdims=True)
    texts = [" ".join(rng.choice(words, 12, p=weights[int(rare)])) for rare in is_rare]
    labels = np.where(is_rare, "rare", "usual")
    write_csv(tmp_path / "texts.csv", list(zip(texts, labels, strict=True)))
    changes = {"data.source": str(tmp_path / "texts.csv"), "run.baselines": False}
    changes |= {"privacy.epsilon": 8, "privacy.secure_aggregation": True}
    folder = run(build(tmp_path, **changes, **{"data.transfer.max_samples": 1000}))
    assert [entry["kind"] for entry in charges(folder)] == [
        "hashed_words",
        *["votes"] * 5,
    ]
    assert charges(folder)[-1]["epsilon_spent"] == pytest.approx(8, rel=1e-3)
    probs = fedkd.load_student(folder.root / "student").predict_proba(texts)
    # Six draws of the noise gave 0.70 to 0.90. Without `clipping_bias`, this one gives 0.52.
    assert 0.65 < probs[:, 0].sum() / is_rare.sum() < 1.2


@pytest.mark.slow
def test_lelp_runs_per_person_in_a_secure_sum_that_loses_a_client(tmp_path):
    rows = patients(750)
    changes = QUICK | {"privacy.epsilon": 8, "privacy.secure_aggregation": True}
    changes |= {"data.group_column": "person", "clients.count": 4, "run.max_retries": 0}
    changes |= {"algorithm.rounds": 2, "method": [{"name": "lelp", "splitter": "pca"}]}
    scenario = hospitals(tmp_path, rows.assign(person=rows.index // 2), **changes)
    folder = run(scenario, client_app=DropoutClients({(3, "train.send"): 2}))  # of round 1
    assert [len(charges(folder, f"client-{index}")) for index in (0, 3)] == [3, 2]
    assert {entry["unit"] for entry in charges(folder)} == {"person"}
    assert accuracy(folder) > 0.8


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "num_rounds"),
    [
        ({"privacy.epsilon": 8}, 5),
        ({"privacy.epsilon": 0.1}, 5),
        ({"privacy.epsilon": 0.1, "algorithm.rounds": 3}, 3),
        ({"privacy.epsilon": 0.5, "clients.count": 30}, 5),
        (DECLINED, 0),
        (DECLINED | {"algorithm.name": "votes"}, 0),
    ],
)
def test_check_plans_votes_at_any_noise_unless_a_client_declines(tmp_path, changes, num_rounds):
    plan = make_plan(hospitals(tmp_path, **changes))
    (notice,) = (text for _, text in plan.releases if getattr(text, "code", "") == "dp_rounds")
    assert notice.details["num_rounds"] == num_rounds
    assert ("rounds_declined" in codes(plan.warnings)) == (num_rounds == 0)
    grades = {note.details["grade"] for note in plan.warnings if note.code == "low_signal"}
    assert bool(grades - {"some_loss"}) == (changes["privacy.epsilon"] < 1)


@pytest.mark.slow
def test_client_can_decline_votes_that_the_scenario_names(tmp_path):
    folder = run(hospitals(tmp_path, **QUICK | DECLINED | {"algorithm.name": "votes"}))
    (entry,) = charges(folder)
    assert entry["epsilon_spent"] == pytest.approx(8, rel=1e-3)
    assert read_result(folder).algorithm == "statistics"
    assert "rounds_declined" in codes(folder.warnings())


@pytest.mark.slow
def test_resumed_run_keeps_its_stored_split(tmp_path):
    scenario = hospitals(tmp_path, **QUICK, **{"privacy.epsilon": 1})
    stored = {"num_rounds": 0, "reason": "of the noise", "statistics_share": 1.0}
    write_json(prepare_run(scenario, 0).budget_split, stored)
    (entry,) = charges(run(scenario))
    assert entry["epsilon_spent"] == pytest.approx(1, rel=1e-3)


@pytest.mark.slow
def test_check_refuses_rounds_that_cannot_be_had(tmp_path):
    with raises(PolicyError, key="privacy.allow", value=["client-1"]):
        make_plan(hospitals(tmp_path, method=[{"name": "lelp"}], **DECLINED))
    with raises(ScenarioError, key="algorithm.bounded"):
        masked = {"epsilon": 8, "secure_aggregation": True}
        make_plan(hospitals(tmp_path, privacy=masked, algorithm={"bounded": True}))
    with raises(ScenarioError, key="algorithm.name"):
        make_plan(hospitals(tmp_path, **{"algorithm.name": "votes"}))
    with raises(ModelError, key="student.hidden_size"):
        linear = {"student": {"model": "bow"}, "privacy.epsilon": 8}
        make_plan(shops(tmp_path, method=[{"name": "lelp"}], **linear))


def test_private_rounds_are_reported_without_a_loss(forced):
    _, folder = forced
    assert [(m.round, m.val_loss) for m in read_rounds(folder)] == [(1, None), (2, None)]


@pytest.mark.slow
def test_no_baseline_is_named_after_independent_teachers_that_do_not_exist(tmp_path):
    changes = {"privacy.epsilon": 1, "privacy.statistics_only": True, "run.baselines": True}
    baselines = read_result(run(hospitals(tmp_path, **QUICK | changes))).baselines
    assert "generator-classifier" in baselines and "teachers-mean" not in baselines


@pytest.mark.slow
def test_method_without_a_loss_does_not_inherit_the_student_of_the_rounds(tmp_path, monkeypatch):
    monkeypatch.setattr(KD, "loss", lambda self, logits, targets, indices: 0 * logits.sum())
    methods = [{"name": "knot"}, {"name": "kd", "temperature": 2.0}]
    folder = run(hospitals(tmp_path, **FORCED | {"method": methods, "privacy.epsilon": 8}))
    first, second = read_result(folder).methods.values()
    assert second["nll"] > 1.5 * first["nll"]
    assert "student_untrained" in codes(folder.warnings())


@pytest.mark.slow
def test_client_that_inverts_and_inflates_its_votes_is_excluded_by_default(tmp_path):
    def attacked(**bound):
        liar = FaultyClient(0, lambda stage, _: stage == VOTES, edit_array(lambda v: -5 * v, VOTES))
        changes = QUICK | {"privacy.epsilon": 8, "algorithm": {"rounds": 5, **bound}}
        return run(hospitals(tmp_path, interaction(3000), **changes), client_app=liar)

    assert accuracy(attacked(bounded=False)) < 0.6
    folder = attacked()  # It must not be mistaken for the first run.
    assert accuracy(folder) > 0.85
    (first, *_) = describe_shortfall({"0": folder.warnings()})
    assert (first.code, "client-0" in first) == ("excluded_voters", True)

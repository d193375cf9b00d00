"""Simulations without public data, whose transfer set is drawn from a generator."""

import numpy as np
import pytest

import fedkd
from clients.client import load_client
from clients.public_sets import accept_generator
from fedkd._utils.files import read_arrays
from fedkd.algorithms.anchored import TEACHING
from fedkd.app.prepare.public_values import check_public_values
from fedkd.app.run.runner import run_scenario
from fedkd.app.run.task_type import make_plan
from fedkd.app.scenario.load import dump_scenario, load_scenario
from fedkd.cache.stages import read_stamps
from fedkd.calibration.validation import VALIDATION_FRACTION
from fedkd.errors import PolicyError, ReleaseError, ScenarioError
from fedkd.federation.run_directory import GENERATOR_FILE, RunDirectory
from fedkd.generators import EmbeddingKind, TableGenerator, load_generator
from fedkd.models.tabular.preprocessing import TableEncoder
from fedkd.results.seed_result import read_result
from tests.app.deploy.reviews import reviews
from tests.app.prepare.scenarios import BRIEF, SIZE, build, hospitals, shops
from tests.errors import raises
from tests.federation.step_requests import request_stage
from tests.patients import patients, symptoms
from tests.wire import expand_bytes

SHORT_TEACHERS = {"teacher.epochs": None, "teacher.max_steps": 20}
NO_BASELINES = {"run.baselines": False}
GENERATOR = "generator-classifier"
FEDAVG = {"name": "fedavg", "num_rounds": 2, "learning_rate": 0.1}


def run(scenario, **options):
    run_scenario(scenario, **options)
    return read_result(RunDirectory(scenario.folder(0)))


def accuracy(result):
    return next(iter(result.methods.values()))["accuracy"]


def releases(result, client=None):
    entries = (e for e in result.folder.records("ledger") if e["arrays"])
    return {entry["kind"] for entry in entries if client in (None, entry["client"])}


def codes(result):
    return {event.get("code") for event in result.folder.records("events")}


def notices(plan):
    texts = (*(text for _, text in plan.releases), *plan.warnings)
    return {text.code: text for text in texts if getattr(text, "code", "")}


@pytest.fixture(scope="module")
def finished(tmp_path_factory):
    scenario = hospitals(tmp_path_factory.mktemp("synthetic"), **BRIEF)
    return scenario, run(scenario)


@pytest.mark.slow
def test_all_rows_stay_private_and_the_student_learns(finished):
    _, result = finished
    assert sum(result.train_sizes.values()) == 600
    assert len(result.folder.public_inputs("transfer")) == SIZE
    assert releases(result) == {"table_statistics", "probabilities", "validation"}
    assert min(accuracy(result), result.baselines[GENERATOR]["accuracy"]) > 0.83
    assert "model" in result.baselines["centralized"]
    assert "student-transfer-labels" not in result.baselines
    assert len(fedkd.load_student(result.folder.root / "student").predict(patients(5, 1))) == 5


@pytest.mark.slow
def test_saved_statistics_describe_the_private_data(finished):
    _, result = finished
    generator = load_generator(result.folder.generator.read_bytes())
    counts = np.sum([client["label_counts"] for client in result.clients.values()], axis=0)
    assert isinstance(generator, TableGenerator)
    expected = (1 - VALIDATION_FRACTION) * counts
    assert generator.class_counts == pytest.approx(expected, abs=10)  # four times the noise
    assert read_arrays(result.folder.statistic("table_statistics"))["_stddev"] == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("objective", "changes", "expected"),
    [
        ("mixture", {}, set()),
        ("sum", {}, set()),
        ("sum", {"privacy.epsilon": 3.0}, {"no_majority"}),
    ],
)
def test_check_warns_if_knot_cannot_follow_the_majority(tmp_path, objective, changes, expected):
    scenario = hospitals(tmp_path, method=[{"name": "knot", "objective": objective}], **changes)
    found = set(notices(make_plan(scenario)))
    assert found & {"no_majority"} == expected


def test_dp_refuses_drafted_bins(tmp_path):
    def scenario(is_drafted):
        labels = {"bins": [0.0, 1.0, 2.0], "drafted": is_drafted}
        return hospitals(tmp_path, labels=labels, **{"privacy.epsilon": 3.0})

    check_public_values(scenario(False))
    with raises(ScenarioError, key="labels.bins", code="drafted_bins"):
        check_public_values(scenario(True))


@pytest.mark.slow
def test_check_forecasts_the_download_of_the_generator(tmp_path):
    quick = {"teacher.epochs": 1, "student.epochs": 1, "run.baselines": False}
    scenario = hospitals(tmp_path, **quick, **{"algorithm.name": "one-shot"})
    forecast = notices(make_plan(scenario))["download"].details["bytes"]
    saved = []

    def record(direction, message, data):
        if direction == "down":
            saved.append(len(expand_bytes(data)) - len(data))

    received = run(scenario, on_message=record).training_bytes[1]
    assert (received + sum(saved)) / 3 == pytest.approx(forecast, abs=3000)


@pytest.mark.slow
def test_another_student_learns_from_the_finished_one_on_the_stored_queries(finished):
    """This is the route of "Distilling a run again" in docs/own-code.md."""
    _, result = finished
    student = fedkd.load_student(result.folder.root)
    queries = result.folder.public_inputs("transfer")
    options = {"prior_correction": "none", "calibration": "none", "learning_rate": 0.05}
    linear = fedkd.distill([student], queries, {"hidden_sizes": []}, epochs=30, **options)
    rows = patients(200, 1)
    assert np.mean(linear.predict(rows) == student.predict(rows)) > 0.9


@pytest.mark.slow
def test_interrupted_run_resumes_without_asking_for_statistics_again(finished, tmp_path):
    _, result = finished
    scenario = hospitals(tmp_path, **BRIEF, **NO_BASELINES)

    def interrupt(direction, message, data):
        if direction == "down" and request_stage(message) == (TEACHING, 1):
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        run(scenario, on_message=interrupt)
    (scenario.folder(0) / "public/generator.bin").unlink()
    resumed = run(scenario)
    sent = [e for e in resumed.folder.records("ledger") if e["kind"] == "table_statistics"]
    assert len(sent) == 3
    assert resumed.hashes == result.hashes


@pytest.mark.slow
def test_generator_and_teachers_are_cached_until_the_data_changes(tmp_path, monkeypatch):
    monkeypatch.delenv("FEDKD_CACHE")
    quick = {
        "teacher.epochs": 1,
        "student.epochs": 1,
        "run.baselines": False,
        "algorithm.rounds": 1,
    }

    def reused(name, rows=None, **changes):
        result = run(hospitals(tmp_path, rows, name=name, **quick | changes))
        return {stamp["stage"] for stamp in read_stamps(result.folder.root) if "reused" in stamp}

    assert reused("first") == set()
    assert reused("second", **{"student.epochs": 2}) == {"generators", "teachers", "predictions"}
    assert reused("third", patients(750).iloc[1:]) == set()


def test_synthetic_is_the_default_only_if_nothing_else_is_asked_for(tmp_path):
    unset = {"data.transfer.from": None, "data.transfer.max_samples": None}
    default = hospitals(tmp_path, **unset)
    assert default.plan.sampling.statistic == "table_statistics"
    (tmp_path / "saved.toml").write_text(dump_scenario(default))
    assert load_scenario(tmp_path / "saved.toml").config_hash == default.config_hash
    assert shops(tmp_path, **unset).plan.sampling.statistic == "text_statistics"
    for given in ({"data.transfer.from": "train"}, {"data.transfer.source": "public.csv"}):
        assert hospitals(tmp_path, **unset | given).plan.sampling is None
    with raises(ScenarioError, key="data.transfer.from", code="missing_key"):
        build(tmp_path, **unset, **{"data.source": "x", "data.input_type": "image"})


def test_a_size_alone_makes_no_private_sample_public(tmp_path):
    sized = {"data.transfer.from": None, "data.transfer.max_samples": 50}
    scenario = hospitals(tmp_path, **sized)
    assert scenario.plan.sampling.num_samples == 50
    assert not scenario.plan.data.discloses_samples
    with raises(ScenarioError, key="data.transfer.max_samples"):
        _ = load_scenario("topics-quickstart", ["data.transfer={max_samples=50}"]).plan
    for inputs in ({"data.input_type": "image"}, {"data.input_type": "pair", "privacy.epsilon": 3}):
        with raises(ScenarioError, key="data.transfer.from", code="missing_key"):
            build(tmp_path, **sized, **inputs, **{"data.source": "x"})


@pytest.mark.slow
def test_rows_from_the_schema_need_no_statistics(tmp_path):
    result = run(hospitals(tmp_path, **BRIEF, **{"data.transfer.from": "schema"}))
    assert releases(result) == {"probabilities", "validation"}
    stored = tmp_path.rglob("teacher_predictions/*/*.npy")
    assert {file.name for file in stored} == {"probs.npy"}
    assert accuracy(result) > 0.8
    assert GENERATOR not in result.baselines


@pytest.mark.slow
def test_one_message_is_enough_without_teachers(tmp_path):
    result = run(hospitals(tmp_path, **{"privacy.statistics_only": True}))
    assert {e["kind"] for e in result.folder.records("ledger")} == {"describe", "table_statistics"}
    assert accuracy(result) > 0.83


@pytest.mark.slow
def test_client_that_declines_statistics_still_predicts(tmp_path):
    declines = {"privacy.override": [{"clients": [0], "allow": ["defaults", "-exact_statistics"]}]}
    scenario = hospitals(tmp_path, **BRIEF, **declines, **{"student.epochs": 2})
    assert notices(make_plan(scenario))["statistics_declined"].details["clients"] == ["client-0"]
    result = run(scenario)
    assert releases(result, "client-0") == {"probabilities", "validation"}
    assert releases(result, "client-1") == {"table_statistics", "probabilities", "validation"}
    with raises(PolicyError, key="privacy.override.0.allow.exact_statistics"):
        make_plan(hospitals(tmp_path, **declines, **{"privacy.secure_aggregation": True}))
    with raises(PolicyError, code="no_statistics"):
        keys = {
            "privacy.allow": ["defaults", "-exact_statistics"],
            "data.transfer.from": "synthetic",
        }
        make_plan(hospitals(tmp_path, **keys))


@pytest.mark.slow
def test_secure_run_survives_synthetic_rows_that_equal_test_rows(tmp_path):
    changes = {"data.schema": None, "privacy.secure_aggregation": True}
    scenario = hospitals(tmp_path, symptoms(600), **BRIEF, **changes)
    assert "drafted_ranges" in notices(make_plan(scenario))
    result = run(scenario)
    assert all(set(e["arrays"]) <= {"masked"} for e in result.folder.records("ledger"))
    assert accuracy(result) > 0.85


@pytest.mark.slow
def test_masked_sum_has_no_more_second_moments_than_the_unmasked_messages(tmp_path):
    """Otherwise a server that knows the peers' messages could subtract them and learn more."""
    settings = {"privacy.statistics_only": True, "run.baselines": False, "student.epochs": 1}
    totals = []
    for secure in (False, True):
        scenario = hospitals(
            tmp_path, patients(75), **settings, **{"privacy.secure_aggregation": secure}
        )
        totals.append(read_arrays(run(scenario).folder.statistic("table_statistics"))["moments"])
    assert totals[0].any() and np.array_equal(*totals)


@pytest.mark.slow
def test_models_scale_a_mostly_constant_column_by_its_range(tmp_path):
    rows = patients(750)
    rows["dose"] = np.where(rows.index % 5, 0, rows.glucose / 100)
    quick = {"data.schema": None, "privacy.statistics_only": True, "student.epochs": 1}
    transfer = run(hospitals(tmp_path, rows, **quick, **NO_BASELINES)).folder.public_inputs(
        "transfer"
    )
    assert TableEncoder.fit(transfer).scale[transfer.numeric.index("dose")] < 20


@pytest.mark.slow
@pytest.mark.parametrize("secure", [False, True])
def test_budget_goes_to_the_statistics_and_no_prediction_follows(tmp_path, secure):
    changes = {
        "privacy.epsilon": 3,
        "privacy.statistics_only": True,
        "privacy.secure_aggregation": secure,
        "teacher.override": [{"clients": [0], "model": "sklearn"}],
        "teacher.epochs": None,
    }
    scenario = hospitals(tmp_path, patients(2000), **changes)
    assert "budget_split" in notices(make_plan(scenario))
    result = run(scenario)
    assert releases(result) == {"table_statistics"}
    spent = [e["epsilon_spent"] for e in result.folder.records("ledger") if e["arrays"]]
    assert len(spent) == 3
    assert all(2.9 < epsilon <= 3 for epsilon in spent)
    assert accuracy(result) > 0.8


@pytest.mark.slow
def test_real_and_emulated_masks_share_the_noise_of_small_sites(tmp_path, monkeypatch):
    small = {"clients.count": 9, "privacy.statistics_only": True, "student.epochs": 1}

    def summed(name, *, secure):
        (root := tmp_path / name).mkdir()
        changes = small | NO_BASELINES | {"privacy.secure_aggregation": secure}
        result = run(hospitals(root, patients(200), **changes))
        assert ("site_noise" in codes(result)) != secure
        return read_arrays(result.folder.statistic("table_statistics"))

    plain = summed("plain", secure=False)
    masked = summed("masked", secure=True)
    assert masked["_noise"] / plain["_noise"] == pytest.approx(3**-0.5, rel=0.1)
    monkeypatch.setattr("server.steps.secure_sums.MAX_MASKED_SIMULATION", 8)
    np.testing.assert_equal(summed("emulated", secure=True), masked)


@pytest.mark.slow
def test_dp_needs_declared_ranges_and_warns_about_noise(tmp_path):
    with raises(ScenarioError, code="schema_required"):
        make_plan(hospitals(tmp_path, **{"privacy.epsilon": 1, "data.schema": None}))
    scenario = hospitals(tmp_path, **NO_BASELINES, **{"privacy.epsilon": 0.01})
    assert "low_signal" in notices(make_plan(scenario))
    found = codes(run(scenario))
    assert found & {"weak_signal", "absent_classes"}
    assert "constant_predictions" not in found, "the start of the votes is no teacher"


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize(
    "changes",
    [
        {
            "method": [
                {"name": "lelp"},
                {"name": "embedding-distillation"},
                {"name": "logit-average"},
            ],
            "algorithm.name": "one-shot",
        },
        {"method": [{"name": "knot", "weights": "bias"}], "baseline": [FEDAVG]},
        {"teacher.model": "sklearn", "teacher.max_steps": None, "clients.evaluate_student": True},
        {"algorithm.rounds": 2, "algorithm.samples_per_round": 200, "algorithm.name": "consensus"},
        {"server.max_samples": 60, "server.pretrain_teachers": True},
        {"privacy.statistics_only": True, "clients.evaluate_student": True},
    ],
    ids=lambda changes: next(iter(changes)),
)
def test_other_features_work_on_synthetic_rows(tmp_path, changes):
    result = run(hospitals(tmp_path, **SHORT_TEACHERS | changes))
    assert all(scores["accuracy"] > 0.75 for scores in result.methods.values())
    assert not [e for e in result.folder.records("events") if e["event"] == "unusable reply"]


@pytest.mark.slow
def test_rare_classes_constant_columns_and_one_class_sites_give_a_valid_run(tmp_path):
    rows = patients(300).assign(smoker=1)
    rows.loc[:1, "outcome"] = "rare"
    shards = {"clients.partition": {"by": "dirichlet", "alpha": 0.05}, "data.schema": None}
    result = run(hospitals(tmp_path, rows, **BRIEF, **shards))
    assert codes(result) & {"absent_classes", "scattered_classes"}
    assert np.isfinite(next(iter(result.methods.values()))["nll"])


@pytest.mark.slow
@pytest.mark.parametrize("secure", [False, True])
def test_any_text_teacher_reads_pseudo_texts(tmp_path, secure):
    result = run(shops(tmp_path, **BRIEF, **{"privacy.secure_aggregation": secure}))
    assert {"words", "text_statistics"} < releases(result)
    assert min(accuracy(result), result.baselines[GENERATOR]["accuracy"]) > 0.9


@pytest.mark.slow
@pytest.mark.parametrize("secure", [False, True])
def test_bag_of_words_learns_from_hashed_words_under_dp(tmp_path, secure):
    scenario = shops(tmp_path, **{"privacy.epsilon": 8, "privacy.secure_aggregation": secure})
    assert "budget_split" in notices(make_plan(scenario))
    result = run(scenario)
    assert releases(result) == {"hashed_words", "votes"}
    spent = {
        e["client"]: e["epsilon_spent"] for e in result.folder.records("ledger") if e["arrays"]
    }
    assert spent and all(7.9 < epsilon <= 8 for epsilon in spent.values())
    assert accuracy(result) > 0.8


def test_check_warns_if_noise_would_drown_hashed_words(tmp_path):
    assert "low_signal" in notices(make_plan(shops(tmp_path, **{"privacy.epsilon": 0.5})))


def test_fine_tuning_under_dp_and_images_need_public_data(tmp_path):
    private = {"privacy.epsilon": 1}
    for changes in (
        private | {"student": {"model": "transformer", "name": "any"}},
        private | {"student.num_features": 1000},  # It would hash words into other buckets.
        {"data.input_type": "image"},
    ):
        with raises(ScenarioError, key="data.transfer.from", code="conflict"):
            make_plan(shops(tmp_path, **changes))


@pytest.mark.slow
@pytest.mark.parametrize(
    "changes",
    [{"clients.evaluate_student": True}, {"algorithm.rounds": 2}, {"privacy.epsilon": 50}],
)
def test_heads_on_one_encoder_read_synthetic_embeddings(tmp_path, changes):
    from tests.tiny_bert import write_tiny_bert

    texts, labels = zip(*reviews(300, 0), strict=True)
    encoder = {"model": "encoder", "name": write_tiny_bert(tmp_path / "bert", texts)}
    teacher = None if "privacy.epsilon" in changes else encoder
    result = run(shops(tmp_path, teacher=teacher, student=encoder, **changes))
    assert "embedding_statistics" in releases(result)
    assert not [e for e in result.folder.records("events") if e["event"] == "unusable reply"]
    predicted = fedkd.load_student(result.folder.root / "student").predict(list(texts))
    assert np.mean(np.array(predicted) == labels) > 0.7
    client = load_client(result.folder.client(0))
    (client.folder / GENERATOR_FILE).unlink(missing_ok=True)
    wide = EmbeddingKind(2, 16_384)  # It would need gigabytes for the default number of samples.
    generator = wide.build({name: np.ones(shape) for name, shape in wide.parameter_shapes.items()})
    with raises(ReleaseError, code="wrong_generator"):
        accept_generator(client.folder, client.config, generator.to_bytes())


@pytest.mark.slow
@pytest.mark.parametrize("fine_tune", [False, True])
def test_backbones_take_anchored_rounds_and_frozen_ones_need_no_public_images(tmp_path, fine_tune):
    from tests.models.tiny_backbone import save_checkpoint

    save_checkpoint(tmp_path / "resnet")
    pixels = np.random.default_rng(0).integers(0, 100, (400, 16, 16, 3), np.uint8)
    pixels[1::2, ..., 0] += 150
    np.savez(tmp_path / "images.npz", x=pixels, y=np.arange(400) % 2)
    backbone = {"model": "backbone", "name": str(tmp_path / "resnet")}
    source = {"data.source": str(tmp_path / "images.npz")}
    if fine_tune:
        backbone |= {"fine_tune": True}
        source |= {"data.transfer": {"from": "train", "max_samples": 30}, "algorithm.rounds": 2}
    result = run(build(tmp_path, teacher=backbone, student=backbone, **source))
    assert ("embedding_statistics" in releases(result)) != fine_tune
    assert "send" in {entry["kind"] for entry in result.folder.records("ledger")}
    assert accuracy(result) > 0.9
    assert len(fedkd.load_student(result.folder.root / "student").predict(pixels[:2])) == 2

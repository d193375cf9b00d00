"""Each row of a result is the experiment that its method would be alone."""

import pytest
import torch
from safetensors.torch import load_file

import fedkd
from fedkd._utils.files import read_json
from fedkd._utils.plugins import load_plugins
from fedkd.app.deploy.approval.job_checks import check_one_experiment
from fedkd.app.deploy.status import JobStatus
from fedkd.app.deploy.submit import JobClient
from fedkd.app.report.leakage import describe_leakage
from fedkd.app.report.summary import summarize
from fedkd.app.run.task_type import make_plan
from fedkd.app.scenario.bound import check_bound_choice
from fedkd.app.scenario.published import describe_deviations
from fedkd.errors import DeployError, ScenarioError
from fedkd.federation.run_lookup import find_ledger_dirs
from fedkd.methods.baselines import CrossEntropy
from fedkd.results.seed_result import read_result
from tests.end_to_end.small import PowerCutError, power_cut, run, small
from tests.errors import raises

KNOT = {"name": "knot", "display_name": "knot"}
BARYCENTER = KNOT | {"objective": "barycenter"}
PLAIN = {"name": "cross-entropy"}
LOGITS = {"name": "logit-average"}
LELP = {"name": "lelp", "display_name": "lelp", "num_subclasses": 2, "temperature": 2}
MODEL = {"model": "bow", "hidden_size": 12, "max_steps": 8}
ROUNDS = {"algorithm": {"rounds": 2}}
VOTES = {"privacy": {"epsilon": 8}} | ROUNDS


def tiny(out, methods, **changes):
    tables = {"teacher": MODEL, "student": MODEL, "clients": {"count": 2}, "method": methods}
    return small(out, **tables | changes)


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize(
    ("changes", "methods", "algorithms"),
    [
        (ROUNDS, [KNOT, LOGITS, PLAIN], ["anchored"] * 3),
        ({"public": True}, [LELP, LOGITS, KNOT], ["one-shot"] * 3),
        (VOTES, [KNOT, LELP, LOGITS], ["votes"] * 3),
    ],
)
def test_row_equals_the_run_of_its_method_alone(tmp_path, changes, methods, algorithms):
    listed = [read_result(run(tiny(tmp_path, m, **changes))) for m in (methods, methods[::-1])]
    assert list(listed[0].hashes["student"]) == [method["name"] for method in methods]
    assert len(set(listed[0].hashes["student"].values())) == len(methods)
    for method, algorithm in zip(methods, algorithms, strict=True):
        key = method["name"]
        alone = read_result(run(tiny(tmp_path, [method], **changes)))
        weights = (alone.folder.student(key) / "model.safetensors").read_bytes()
        cost = (alone.num_rounds, *alone.training_bytes)
        for result in listed:
            assert (result.folder.student(key) / "model.safetensors").read_bytes() == weights
            assert result.methods[key]["nll"] == alone.methods[key]["nll"]
            assert result.experiment(key).algorithm == algorithm
            assert result.student_cost(key) == pytest.approx(cost, rel=0.02)
            assert summarize([result]).row(key).epsilon == summarize([alone]).row(key).epsilon


@pytest.mark.slow
def test_method_with_zero_loss_stays_at_its_initialization(tmp_path, monkeypatch):
    def weights(name, methods, **changes):
        student = MODEL | {"weight_decay": 0} | changes
        folder = run(tiny(tmp_path / name, methods, student=student, **ROUNDS))
        return load_file(folder.student("cross-entropy") / "model.safetensors")

    nothing = PLAIN | {"calibration": "none"}
    initial = weights("frozen", [nothing], learning_rate=1e-30)
    monkeypatch.setattr(CrossEntropy, "loss", lambda self, logits, *_: 0 * logits.sum())
    torch.testing.assert_close(weights("second", [KNOT, nothing]), initial)


@pytest.mark.slow
def test_interrupted_rows_resume(tmp_path):
    scenario = tiny(tmp_path, [KNOT, PLAIN], **ROUNDS)
    with pytest.raises(PowerCutError):
        run(scenario, tap=power_cut(20))
    result = read_result(run(scenario))
    assert "entropy-matched/knot" in result.methods
    assert len(find_ledger_dirs(result.folder.root)) == 2


@pytest.mark.parametrize(
    ("algorithm", "changes", "deviations"),
    [
        ({"name": "ds-fl"}, {}, ["subsets", "queries"]),
        ({"name": "ds-fl", "samples_per_round": 30}, {"public": True}, []),
        ({"name": "ds-fl", "rounds": 1}, {"public": True}, ["protocol"]),
        ({"name": "fedmd"}, {}, ["digest", "subsets", "student", "pretraining", "queries"]),
        ({"name": "fedmd", "rounds": 1}, {"privacy": {"epsilon": 8}}, ["teachers"]),
        (
            {"name": "ds-fl"},
            {"aggregation": {"robust": "median"}},
            ["subsets", "queries", "weights"],
        ),
    ],
)
def test_published_algorithm_names_its_deviations(tmp_path, algorithm, changes, deviations):
    plan = tiny(tmp_path, [], algorithm=algorithm, **changes).plan
    assert [method.key for method in plan.methods] == [algorithm["name"]]
    assert [d for n in describe_deviations(plan) for d in n.details["deviations"]] == deviations


@pytest.mark.slow
@pytest.mark.parametrize(("changes", "is_named"), [(ROUNDS, True), ({"public": True}, False)])
def test_total_upload_names_its_row_unless_all_rows_share_the_run(tmp_path, changes, is_named):
    result = read_result(run(tiny(tmp_path, [KNOT, PLAIN], **changes)))
    assert ("knot" in describe_leakage([result])[1]) == is_named


@pytest.mark.slow
@pytest.mark.parametrize(
    ("methods", "rows"),
    [
        ([PLAIN], ["my-shot"]),
        ([PLAIN, LOGITS], ["my-shot/cross-entropy", "my-shot/logit-average"]),
        ([PLAIN | {"display_name": "mine"}], ["mine"]),
    ],
)
def test_lone_plugin_names_its_students(tmp_path, methods, rows):
    plugin = tmp_path / "my_shot.py"
    plugin.write_text(
        "from fedkd.algorithms.one_shot import OneShot\n"
        "class MyShot(OneShot):\n    name: str = 'my-shot'\n"
    )
    tables = {"algorithm": {"name": "my-shot"}, "plugins": load_plugins([plugin]), "public": True}
    result = read_result(run(tiny(tmp_path, methods, **tables)))
    assert result.row_names == rows
    assert {result.experiment(row).algorithm for row in rows} == {"my-shot"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "name"),
    [
        ({"algorithm": {"name": "ds-fl", "rounds": 2}, "public": True}, "ds-fl"),
        ({"privacy": {"epsilon": 8, "statistics_only": True}}, "statistics"),
        ({"privacy": {"allow": ["defaults", "-validation"]}, "public": True}, "one-shot"),
    ],
)
def test_result_file_stores_the_algorithm_that_ran(tmp_path, changes, name):
    methods = [] if "algorithm" in changes else [PLAIN]
    assert read_json(run(tiny(tmp_path, methods, **changes)).result)["algorithm"] == name


def test_error_names_the_method_by_its_position_in_the_scenario(tmp_path):
    scenario = tiny(tmp_path, [KNOT, PLAIN, LELP], algorithm={"name": "consensus"})
    with pytest.raises(ScenarioError) as caught:
        make_plan(scenario)
    assert {error.key for error in caught.value.flatten()} == {"method.2.name"}


def test_each_experiment_is_deployed_as_its_own_job(tmp_path, monkeypatch):
    scenario = tiny(tmp_path, [KNOT, PLAIN])
    with raises(DeployError, key="method.1.name", code="several_experiments"):
        check_one_experiment(scenario)

    def submit(_, experiment, parent):
        check_one_experiment(experiment)
        return JobStatus.model_construct(id=experiment.method[0].name)

    monkeypatch.setattr(JobClient, "submit", submit)
    jobs = JobClient("", tmp_path, tmp_path).submit_experiments(scenario)
    assert [job.id for job in jobs] == ["knot", "cross-entropy"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "key"),
    [
        ({"algorithm": {"rounds": 1, "client_fraction": 0.5}}, "algorithm.client_fraction"),
        ({"algorithm": {"name": "one-shot", "digest_epochs": 2}}, "algorithm.digest_epochs"),
        ({"algorithm": {"name": "one-shot", "bounded": True}}, "algorithm.bounded"),
        ({"release": {"top_k": 2}}, "release.top_k"),
        ({"release": {"num_bias_inputs": 7}}, "release.num_bias_inputs"),
        (
            {"public": True, "aggregation": {"prior_correction": "none", "prior_strength": 0.5}},
            "aggregation.prior_strength",
        ),
        (VOTES | {"method": [KNOT, PLAIN | {"weights": "norm"}]}, "method.1.weights"),
        (VOTES | {"release": {"encoding": "uint8"}}, "release.encoding"),
        (
            {"privacy": {"epsilon": 8, "statistics_only": True}, "release": {"encoding": "uint8"}},
            "release.encoding",
        ),
        ({"method": [PLAIN, BARYCENTER | {"ce_weight": 0.5}]}, "method.1.ce_weight"),
        ({"method": [KNOT | {"geometry": "onehot", "max_iter": 5}]}, "method.0.max_iter"),
        (
            {"method": [PLAIN, KNOT | {"geometry": "onehot", "relative_reg": 0.2}]},
            "method.1.relative_reg",
        ),
        ({"method": [BARYCENTER | {"max_iter": 5}]}, "method.0.max_iter"),
        ({"method": [KNOT | {"solver": "pot", "relative_reg": 0.2}]}, "method.0.relative_reg"),
    ],
)
def test_setting_that_no_row_reads_is_refused(tmp_path, changes, key):
    for command in (fedkd.plan, fedkd.run):
        with raises(ScenarioError, key=key, code="unused_key"):
            command(tiny(tmp_path, [KNOT], **changes))


@pytest.mark.slow
def test_barycenter_accepts_its_defaults_and_its_regularization(tmp_path):
    method = BARYCENTER | {"ce_weight": 0, "max_iter": 200, "relative_reg": 0.2}
    assert make_plan(tiny(tmp_path, [method])).clients


def test_sinkhorn_accepts_its_settings_on_any_ground_cost(tmp_path):
    method = KNOT | {"geometry": "onehot", "solver": "sinkhorn", "max_iter": 5, "relative_reg": 0.2}
    assert make_plan(tiny(tmp_path, [method])).clients


def test_job_must_state_the_bound_if_a_later_row_has_anchored_rounds(tmp_path):
    scenario = tiny(tmp_path, [PLAIN], algorithm=[{"name": "fedmd"}, {}])
    assert [e.plan.algorithm.name for e in scenario.experiments] == ["fedmd", "anchored"]
    with raises(ScenarioError, key="algorithm.bounded", code="missing_key"):
        check_bound_choice(scenario)


def test_setting_that_one_row_reads_is_accepted(tmp_path):
    methods = [PLAIN, KNOT | {"weights": "bias"}]
    plan = make_plan(tiny(tmp_path, methods, public=True, release={"num_bias_inputs": 7}))
    (biased,) = plan.others
    assert biased.clients[0].sent_bytes > plan.clients[0].sent_bytes


def run_offline_example(name, num_methods, folder):
    scenario = fedkd.load_scenario(f"{name}-synthetic", [f"run.output_dir={folder}"])
    scenario = scenario.model_copy(update={"method": scenario.method[:num_methods]})
    return [read_result(seed) for seed in fedkd.run(scenario).seeds]


@pytest.mark.slow
def test_offline_knot_example_beats_its_control(tmp_path):
    for result in run_offline_example("knot", 2, tmp_path):
        knot, control, *_ = result.methods.values()
        assert knot["min_cost"] < control["min_cost"]


@pytest.mark.slow
@pytest.mark.long
def test_offline_lelp_example_matches_kd_and_beats_random_subclasses(tmp_path):
    """Its page claims no gain over kd: the sign of their difference depends on the CPU."""
    results = run_offline_example("lelp", 3, tmp_path)
    assert not all(result.fallbacks for result in results)
    for result in results:
        lelp, kd, random = (scores["accuracy"] for scores in result.methods.values())
        margin_of_error = 0.012
        assert lelp == kd if result.fallbacks else lelp > kd - margin_of_error
        assert lelp > random + margin_of_error

"""Whole runs of linear votes on a tiny frozen encoder, and the advice that leads to them."""

import dp_accounting
import numpy as np
import pytest

import fedkd
from clients.client import load_client
from clients.site import LocalSite
from fedkd.app.deploy.approval.job_plan import JobPlan
from fedkd.app.deploy.approval.review import describe_plan
from fedkd.app.prepare.forecast.signal_to_noise import forecast_utility
from fedkd.app.run.task_type import make_plan
from fedkd.data.samples import Samples
from fedkd.data.types.text import Texts
from fedkd.errors import ModelError, PolicyError
from fedkd.federation.privacy.accountant import compute_epsilon
from fedkd.federation.privacy.budget import open_budget
from fedkd.results.seed_result import read_result
from tests.app.deploy.jobs import details, run_job, submit
from tests.app.deploy.reviews import configure, deploy_reviews, reviews
from tests.app.prepare.scenarios import shops
from tests.end_to_end.small import run
from tests.errors import codes, raises

pytestmark = pytest.mark.slow

PUBLIC = {"data.transfer.from": "train", "data.transfer.max_samples": 60}
STEPS = ["mean_embedding", "votes", "votes", "overconfidence"]


@pytest.fixture(scope="module")
def encoder(tmp_path_factory):
    from tests.tiny_bert import write_tiny_bert

    texts = [text for text, _ in reviews(300, 0)]
    return {"model": "encoder", "name": write_tiny_bert(tmp_path_factory.mktemp("bert"), texts)}


def scenario(root, encoder, **changes):
    settings = {"student": encoder | {"epochs": 1}, "privacy.epsilon": 8, "run.baselines": False}
    return shops(root, **settings | changes)


def charges(folder, client="client-0"):
    return [e for e in folder.records("ledger") if e["client"] == client and e["event"]]


@pytest.fixture(scope="module", params=["embedding_statistics", "class_sums"])
def finished(request, encoder, tmp_path_factory):
    changes = PUBLIC | {"privacy.secure_aggregation": True} if request.param == "class_sums" else {}
    root = tmp_path_factory.mktemp("linear")
    return request.param, run(scenario(root, encoder, **changes, **{"algorithm.rounds": 2}))


def test_total_epsilon_equals_an_independent_composition(finished):
    statistic, folder = finished
    entries = charges(folder)
    assert [entry["kind"] for entry in entries] == [statistic, *STEPS]
    accountant = dp_accounting.pld.PLDAccountant(value_discretization_interval=1e-3)
    for entry in entries:
        accountant.compose(dp_accounting.GaussianDpEvent(entry["event"]["noise"]))
    assert accountant.get_epsilon(1e-5) == pytest.approx(entries[-1]["epsilon_spent"], rel=2e-3)
    assert 7.99 < entries[-1]["epsilon_spent"] <= 8


def test_saved_student_has_learned_from_the_votes(finished):
    texts, labels = zip(*reviews(200, 1), strict=True)
    predicted = fedkd.load_student(finished[1].root / "student").predict(list(texts))
    assert np.mean(np.array(predicted) == labels) > 0.65  # The encoder has random weights.
    assert read_result(finished[1]).num_rounds == 2


@pytest.mark.parametrize("scale", [1, 1e12, 1e300])
@pytest.mark.filterwarnings("ignore:(overflow|invalid value) encountered")  # on purpose
def test_no_inputs_let_one_record_change_a_sum_by_more_than_its_bound(finished, monkeypatch, scale):
    client = load_client(finished[1].client(0))
    texts = Texts([text for text, _ in reviews(12, 2)])
    rng = np.random.default_rng(0)

    def hostile(_client, slot, _scope):
        shapes = {k: [32 if n == 512 else n for n in shape] for k, shape in slot.shapes.items()}
        return values.setdefault(
            slot.name, {k: scale * rng.normal(size=s) for k, s in shapes.items()}
        )

    values = {}
    monkeypatch.setattr("clients.site.load_input", hostile)
    data = Samples.of(texts, np.arange(12) % 2)
    neighbors = [data.select(range(i, 12)) for i in range(5)]
    for step in client.schedule.kinds.values():
        sums = list(map(LocalSite(client, step).clipped_sum, neighbors))
        whole = sums[0]
        largest = np.linalg.norm(np.diff(sums, axis=0), axis=1).max()
        assert largest <= 4096
        assert largest > 0.98 * 4096 or scale != 1e12  # Confident errors attain the bound.
        assert whole.any() or scale > 1


def test_one_client_that_declines_leaves_all_budgets_to_the_statistics(encoder, tmp_path):
    declining = {"privacy.override": [{"clients": [1], "allow": ["noisy_statistics"]}]}
    (entry,) = charges(run(scenario(tmp_path, encoder, **PUBLIC, **declining)))
    assert (entry["kind"], round(entry["epsilon_spent"], 1)) == ("class_sums", 8)


def test_fit_votes_with_the_students_encoder_under_heavy_noise(encoder, tmp_path):
    sites = [tuple(map(list, zip(*reviews(30, seed), strict=True))) for seed in range(2)]
    (tmp_path / "public.csv").write_text("\n".join(["text", *(t for t, _ in reviews(220, 9))]))
    overrides = {"student": encoder | {"epochs": 1}, "run.output_dir": str(tmp_path)}
    overrides |= {"data.transfer.source": str(tmp_path / "public.csv"), "run.baselines": False}
    result = fedkd.fit(sites, epsilon=0.2, overrides=overrides)
    assert "constant_predictions" not in codes(result.warnings)
    assert list(tmp_path.glob("*/*/0/rounds/5/steps/overconfidence"))


@pytest.mark.parametrize("has_public", [False, True])
def test_deployed_job_lists_its_releases_and_costs_what_was_approved(encoder, tmp_path, has_public):
    client = deploy_reviews(root := tmp_path / "d", "epsilon = 9\nallow = ['defaults', 'votes']\n")
    if not has_public:
        file = root / "server/scenario.toml"
        lines = file.read_text().splitlines()
        file.write_text(
            "\n".join(
                "data.transfer = { from = 'synthetic', max_samples = 60 }"
                if "public" in line
                else line
                for line in lines
            )
        )
    models = [f"{role}.{k}={v!r}" for role in ("teacher", "student") for k, v in encoder.items()]
    job = submit(root, *models, "privacy.epsilon=4", "algorithm.rounds=2", "run.backend='remote'")
    with raises(PolicyError, code="encoder_mismatch"):
        JobPlan(client, job)
    configure(client, teacher=encoder)
    assert details(describe_plan(JobPlan(client, job)), "release", "kind") >= set(STEPS)
    assert [entry["kind"] for entry in charges(run_job(root, job), "a")][1:] == STEPS
    assert not list(client.rglob("*errors*")), "a failed record would silently count as zero"
    spent = compute_epsilon(open_budget(client / "state", "").ledger.events, 1e-5)
    assert spent == pytest.approx(4, rel=1e-3)


def test_fine_tuned_student_can_stay_once_the_teachers_are_frozen(encoder, tmp_path):
    transformer = encoder | {"model": "transformer"}
    with raises(ModelError, key="teacher.model"):
        make_plan(scenario(tmp_path, transformer, teacher=transformer, **PUBLIC))
    folder = run(scenario(tmp_path, transformer, teacher=encoder, **PUBLIC))
    assert read_result(folder).algorithm == "votes"


def test_each_remedy_of_the_forecast_can_be_pasted_and_then_leaves_the_list(tmp_path):
    settings = {"privacy.epsilon": 1, "clients.count": 10, "data.transfer.from": None}

    def forecast():
        plan = shops(tmp_path, **settings).plan
        share = 0.05 if plan.has_linear_votes else 1
        return forecast_utility(plan, [720] * 10, 3.73, 77, None, statistics_share=share).details

    first = forecast()
    assert [next(iter(remedy)) for remedy in first["remedies"]] == [
        "teacher.model",
        "privacy.secure_aggregation",
        "data.transfer.source",
        "privacy.max_dropout",
    ]
    grades = [first["grade"]]
    for count, remedy in enumerate(first["remedies"], 1):
        settings |= remedy
        assert forecast()["remedies"] == first["remedies"][count:]
        grades.append(forecast()["grade"])
    assert grades[:3] == ["near_chance", "large_loss", "some_loss"]  # as measured on Banking77

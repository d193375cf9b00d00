"""Class prototypes through the gate, in simulations and deployments."""

from dataclasses import replace

import numpy as np
import pytest
from sklearn.datasets import load_wine

from clients import app
from fedkd._utils.files import read_arrays
from fedkd.app.audit.run import audit_seed
from fedkd.app.check.classifier_check import dry_run
from fedkd.app.run.task_type import get_task
from fedkd.data.schema import DataSchema
from fedkd.data.types.storage import fingerprint
from fedkd.errors import ModelError, PolicyError, ReleaseError, ScenarioError
from fedkd.federation.privacy.discrete_gaussian import NoiseShare
from fedkd.federation.privacy.keystream import NoiseStream
from fedkd.federation.privacy.ledger import read_ledger
from fedkd.federation.protocol.messages import read_refusal
from fedkd.federation.protocol.release import ARRAYS
from fedkd.federation.releases.class_sums import ClassSums
from fedkd.federation.releases.public_features import frozen_features
from fedkd.federation.releases.statistic import Query
from fedkd.federation.requests import REQUESTS
from fedkd.generators import SENSITIVITY
from fedkd.models.spec import ModelSpec
from tests.app.deploy.coordinator import ask
from tests.app.deploy.federation import set_policy
from tests.app.deploy.jobs import approve, run_job, submit
from tests.app.deploy.reviews import configure, deploy_reviews, reviews, write_csv
from tests.cache.tiny import complete, outcome, tiny
from tests.errors import assert_refused, codes, raises
from tests.federation.step_requests import STEP

PRIVATE = {"privacy": {"epsilon": 8, "mechanism": {"name": "gaussian"}}}
JOB = "teacher.num_features=64", "privacy={epsilon=3, mechanism.name='gaussian'}"


@pytest.mark.slow
def test_each_client_spends_its_budget_on_one_release(tmp_path):
    run = complete(tiny(tmp_path, PRIVATE, public=True))
    assert outcome(run)["baselines"]["generator-classifier"]["accuracy"] > 0.7
    releases = [entry for entry in run.records("ledger") if entry["kind"] != "describe"]
    assert [entry["kind"] for entry in releases] == ["class_sums"] * 3
    assert all(7.9 < entry["epsilon_spent"] <= 8 for entry in releases)
    assert not (run.client(0) / "teacher").exists()


@pytest.mark.slow
@pytest.mark.parametrize("unit", ["record", "client"])
def test_canary_audit_passes_but_catches_a_third_of_the_noise(tmp_path, monkeypatch, unit):
    privacy = {"epsilon": 1, "unit": unit, "mechanism": {"name": "gaussian"}}
    run = complete(tiny(tmp_path, {"privacy": privacy, "run.baselines": False}, public=True))
    result = audit_seed(run)
    (bounds,) = (result.epsilon[c] for c, found in result.membership.items() if "canary" in found)
    assert 0.2 < bounds.lower < bounds.upper
    stddev = NoiseShare.stddev.fget
    monkeypatch.setattr(NoiseShare, "stddev", property(lambda share: stddev(share) / 3))
    assert audit_seed(run).violations


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("algorithm", {"name": "consensus", "rounds": 2}),
        ("aggregation.robust", "median"),
        ("method.0", {"name": "lelp"}),
        ("teacher.override", [{"clients": [0], "num_features": 64}]),
        ("privacy.override", [{"clients": [0], "mechanism": {"name": "none"}}]),
    ],
)
def test_settings_that_need_teachers_are_refused(tmp_path, key, value):
    scenario = tiny(tmp_path, PRIVATE, {key: value}, public=True)
    blamed = {"algorithm": "algorithm.rounds", "method.0": "privacy.mechanism"}.get(key, key)
    with raises(ScenarioError, key=blamed):
        get_task(scenario).check(scenario)


def test_check_refuses_too_many_features(tmp_path, monkeypatch):
    monkeypatch.setattr("fedkd.federation.releases.public_features.MAX_EMBEDDING_DIM", 8)
    with raises(ModelError, key="teacher.model"):
        dry_run(tiny(tmp_path, PRIVATE, public=True))


class Coordinator:
    """Sends crafted projections to a deployed client that has approved a job."""

    def __init__(self, root, size=40, overrides=JOB, policy=""):
        self.client = deploy_reviews(root, policy)
        configure(self.client, teacher={"num_features": 64})
        write_csv(self.client / "private.csv", reviews(size, "a"))
        approve(self.client, job := submit(root, *overrides))
        self.run, self.public = job.runs[0], job.public[0].transfer
        self.references = frozen_features(ModelSpec(num_features=64), self.public, self.public[:4])

    def ask(self, scale=1.0, dim=30, message_type=STEP):
        width = self.references.shape[1]
        matrix = scale * np.random.default_rng(0).normal(size=(1 + dim, width))
        data = np.vstack([self.references, matrix], dtype="<f4").tobytes()
        fields = {"transfer_id": fingerprint(self.public), "num_features": width}
        fields["step"] = "class_sums"
        return ask(self.client, self.run, message_type, projection=data, **fields)

    @property
    def num_charges(self):
        return sum(bool(e["event"]) for e in read_ledger(self.client / "state/ledger.jsonl"))


@pytest.mark.slow
def test_sent_integers_of_neighbors_differ_by_at_most_the_sensitivity(tmp_path, monkeypatch):
    monkeypatch.setattr(NoiseStream, "discrete_gaussian", lambda _, shape, stddev: int(stddev))
    first, second = (
        Coordinator(tmp_path / str(size), size).ask(1e30)[ARRAYS]["sums"].numpy().reshape(2, -1)
        for size in (39, 40)
    )
    assert 0.99 * SENSITIVITY < np.linalg.norm(first - second) <= SENSITIVITY
    noise = second[:, 0] / SENSITIVITY - 20 * 0.2
    assert (noise > 1.38).all()  # the analytic Gaussian mechanism at epsilon 3


@pytest.mark.slow
def test_hostile_requests_are_refused_or_replayed(tmp_path):
    server = Coordinator(tmp_path / "d")
    for hostile in ({"scale": np.nan}, {"scale": np.inf}, {"dim": 0}, {"dim": 999}):
        assert_refused(server.ask(**hostile), PolicyError, key="projection")
    for kind in REQUESTS.keys() - {"describe", "step"}:
        assert read_refusal(server.ask(message_type=REQUESTS[kind].message_types[0]))
    references = server.references
    for server.references in (references[::-1], references[:, 1:]):
        assert_refused(server.ask(), PolicyError, code="encoder_mismatch")
    server.references = references
    assert server.ask()[ARRAYS]["sums"].data == server.ask(5, 9)[ARRAYS]["sums"].data
    assert server.num_charges == 1


def test_projection_is_hashed_in_base64():
    text = "A" * 22 + "=="  # how that version sent 16 zero bytes
    query = Query(2, (), {"num_features": 1, "projection": bytes(16)})
    assert ClassSums().parameter_digests(query)["projection"] == fingerprint([f'"{text}"'])
    ClassSums().declare(query)
    for other in (text, 16):
        with raises(PolicyError, key="projection"):
            ClassSums().declare(Query(2, (), {"num_features": 1, "projection": other}))


def test_sums_are_not_released_to_a_job_that_does_not_declare_them(tmp_path):
    assert_refused(Coordinator(tmp_path / "d", overrides=()).ask(), ReleaseError, key="step")


@pytest.mark.slow
def test_second_student_spends_no_budget(tmp_path):
    server = Coordinator(root := tmp_path / "d")
    runs = [run_job(root, submit(root, *JOB, f"student.epochs={n}")) for n in (1, 2)]
    assert len({read_arrays(run.statistic("class_sums"))["sums"].tobytes() for run in runs}) == 1
    assert server.num_charges == 1


@pytest.mark.slow
def test_job_may_leave_the_budget_to_the_clients(tmp_path):
    configure(deploy_reviews(root := tmp_path / "d", "epsilon = 2"), teacher={"num_features": 64})
    run = run_job(root, submit(root, JOB[0], "privacy.mechanism.name='gaussian'"))
    # A job that names no ε gets half of the lifetime budget.
    assert 0.995 < max(entry["epsilon_spent"] or 0 for entry in run.records("ledger")) <= 1


@pytest.mark.slow
def test_linear_student_on_the_same_features_is_the_prototype_head(tmp_path):
    table = load_wine(as_frame=True).frame.rename(columns={"target": "label"})
    table.to_csv(tmp_path / "data.csv", index=False)
    model = {"model": "mlp", "hidden_sizes": [], "epochs": 1}
    changes = {"data.input_type": "table", "teacher": model, "student": model}
    fields = [{"name": name, "type": "number"} for name in table.columns[:-1]]
    DataSchema.from_dict({"fields": fields}).write(tmp_path / "schema.json")
    changes["data.schema"] = str(tmp_path / "schema.json")
    changes["method.0.calibration"] = "none"  # It would shift the head's intercepts.
    result = outcome(complete(tiny(tmp_path, PRIVATE, changes, public=True)))
    head, student = result["baselines"]["generator-classifier"], result["methods"]["cross-entropy"]
    assert student["nll"] == pytest.approx(head["nll"], abs=0.01) and student["accuracy"] > 0.8


@pytest.mark.slow
@pytest.mark.parametrize("secure", [False, True])
def test_class_sums_work_without_dp(tmp_path, secure):
    privacy = {"statistics": [{"name": "class_sums"}], "secure_aggregation": secure}
    dry_run(scenario := tiny(tmp_path, {"privacy": privacy}, public=True))
    run = complete(scenario)
    assert outcome(run)["baselines"]["generator-classifier"]["accuracy"] > 0.8
    releases = [entry for entry in run.records("ledger") if entry["arrays"]]
    assert [(entry["kind"], entry["unit"]) for entry in releases] == [("class_sums", None)] * 3
    assert not (run.client(0) / "teacher").exists()


@pytest.mark.slow
@pytest.mark.usefixtures("hard_labels")
def test_deployed_client_sends_exact_sums_only_by_consent(tmp_path):
    client = deploy_reviews(root := tmp_path / "d")
    configure(client, teacher={"num_features": 64})
    exact = JOB[0], "privacy.statistics=[{name='class_sums'}]"
    for policy, key in (
        ("", "allow.exact_statistics"),
        ("mechanism.name = 'hard-labels'", "privacy.mechanism"),
        ("mechanism.name = 'dp-sgd'\nepsilon = 3", "privacy.mechanism"),
    ):
        set_policy(client, policy)
        with raises(PolicyError, key=key):
            approve(client, submit(root, *exact))
    (client / "policy.toml").write_text("epsilon = 2")  # The client adds noise of its own accord.
    run = run_job(root, submit(root, *exact))
    # A job that names no ε gets half of the lifetime budget.
    assert 0.995 < max(entry["epsilon_spent"] or 0 for entry in run.records("ledger")) <= 1


def test_exact_sums_cannot_be_aimed_with_a_projection(tmp_path):
    exact = JOB[0], "privacy.statistics=[{name='class_sums'}]"
    server = Coordinator(
        tmp_path / "d", overrides=exact, policy="allow = ['defaults', 'exact_statistics']"
    )
    assert_refused(server.ask(), PolicyError, code="unplanned_query")


@pytest.mark.slow
def test_client_with_negated_sums_does_not_steer_the_classifier(tmp_path, monkeypatch):
    honest = app.serve_step

    def release(client, fields):
        reply = honest(client, fields)
        forged = {"sums": -100 * reply.arrays["sums"]}
        return reply if int(client.folder.name) else replace(reply, arrays=forged)

    monkeypatch.setattr(app, "serve_step", release)
    # With more noise, the accuracy of the two honest clients' few texts would be a matter of luck.
    run = complete(tiny(tmp_path, {"privacy": PRIVATE["privacy"] | {"epsilon": 16}}, public=True))
    assert outcome(run)["baselines"]["generator-classifier"]["accuracy"] > 0.7
    assert "clipped_statistic" in codes(run.warnings())

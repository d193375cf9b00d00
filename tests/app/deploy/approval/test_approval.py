"""Review and approval of jobs, and the reuse of teachers and releases between jobs."""

from pathlib import Path

import numpy as np
import pandas as pd
import pytest

from fedkd._utils.file_hashes import hash_directory
from fedkd._utils.files import read_json
from fedkd._utils.json_lines import read_jsonl
from fedkd.app.deploy.approval.decisions import check_client, pending_jobs, receive_job, review_job
from fedkd.app.report.federated_scores import federated_headline
from fedkd.app.report.page import write_report
from fedkd.app.run.task_type import make_plan
from fedkd.app.scenario.load import read_scenario
from fedkd.data.samples import Samples
from fedkd.data.types.storage import fingerprint
from fedkd.errors import BudgetError, DataError, DeployError, ModelError, ScenarioError
from fedkd.federation.deployment_settings import read_client_settings
from fedkd.federation.privacy.accountant import compute_epsilon
from fedkd.federation.privacy.budget import open_budget
from fedkd.federation.privacy.ledger import read_ledger
from fedkd.federation.protocol.messages import read_refusal
from fedkd.results.seed_result import load_results
from tests.app.deploy.coordinator import ask
from tests.app.deploy.federation import set_policy
from tests.app.deploy.jobs import approve, details, run_job, submit
from tests.app.deploy.reviews import (
    DP_SGD,
    PATE,
    WORDS,
    configure,
    deploy_reviews,
    reviews,
    write_csv,
)
from tests.errors import assert_refused, codes, events, raises, run_cli


@pytest.fixture
def root(tmp_path: Path) -> Path:
    return tmp_path / "deployment"


def spent(client: Path) -> float:
    return compute_epsilon(open_budget(client / "state", "").ledger.events, 1e-5)


def releases(run) -> dict[str, str]:
    entries = read_ledger(run.root / "ledger.jsonl")
    return {e["client"]: e["sha256"] for e in entries if e["kind"] == "probabilities"}


@pytest.mark.slow
def test_review_lists_releases_and_changes_and_only_approval_enables_a_job(root, capsys):
    client = deploy_reviews(root)
    assert "bias" not in details(approve(client), "release", "kind")
    write_csv(root / "server/public.csv", reviews(100, "other"))
    job = submit(root, "method=[{name='knot', weights='bias'}]")
    assert not receive_job(client, job.to_bytes()) and pending_jobs(client) == [job.id]
    before, lines = hash_directory(client, "state"), review_job(client, job.id)
    assert details(lines, "change", "key") == {
        "method.0.name",
        "method.0.weights",
        "seed 0 transfer",
    }
    assert {"bias", "predict_transfer", "instance_weights"} <= details(lines, "release", "kind")
    run_cli("deploy", "review", client)
    check_client(client)
    assert job.id in capsys.readouterr().out and hash_directory(client, "state") == before
    run_cli("deploy", "approve", client, job.id)
    assert receive_job(client, job.to_bytes()) and not pending_jobs(client)
    set_policy(client, "max_queries = 9999")
    assert job.id in pending_jobs(client), "the edit withdrew its approval"
    tampered = job.to_bytes().replace(b"lamp", b"gout", 1)
    assert not receive_job(client, tampered)
    with raises(DeployError, code="malformed_job"):
        receive_job(client, tampered[:-9])
    with raises(DeployError, key="JOB"):
        run_cli("deploy", "approve", client, "../..")


@pytest.mark.slow
def test_standing_policy_approves_only_routine_jobs_and_respects_rejections(root):
    client = deploy_reviews(root, "approval.automatic = true\nmin_clients = 3", list("abc"))
    plain = submit(root)
    first, second = (submit(root, "privacy.secure_aggregation=true") for _ in range(2))
    assert [receive_job(client, job.to_bytes()) for job in (plain, first)] == [False, True]
    ask(client, first.runs[0], "query.describe")
    assert not receive_job(client, second.to_bytes())
    assert "refused" in codes(review_job(client, plain.id))
    run_cli("deploy", "reject", client, first.id)
    assert not receive_job(client, first.to_bytes())
    log = [(e["approved"], e["by"]) for e in read_jsonl(client / "state/approvals.jsonl")]
    assert log == [(True, "policy"), (False, "operator")]


@pytest.mark.parametrize("policy", [DP_SGD, PATE], ids=["dp-sgd", "pate"])
@pytest.mark.slow
def test_second_student_is_free_and_refresh_redoes_only_that_client(root, policy):
    policy += "approval.max_job_epsilon = 2\n"  # A job may spend the whole budget.
    client, other = deploy_reviews(root, policy, ["a", "b"]), root / "clients/b"
    old_job = submit(root)
    first, epsilon = releases(run_job(root, old_job)), spent(client)
    assert 0.99 < epsilon <= 1
    changes = "student.epochs=1", "clients.quorum=1", "aggregation.instance_weights=none"
    assert releases(run_job(root, submit(root, "method.0.name=knot", *changes))) == first
    for encoding in ("uint8", "float32"):
        run_job(root, submit(root, f"release.encoding={encoding}"))
    assert spent(client) == epsilon

    write_csv(client / "private.csv", reviews(45, "a"))
    with raises(DataError, code="inputs_changed"):
        approve(client)
    run_cli("deploy", "refresh", client)
    with raises(BudgetError, key="epsilon"):
        approve(client)
    (client / "policy.toml").write_text(policy.replace("epsilon = 1", "epsilon = 2"))
    with raises(DeployError, code="outdated_job"):
        approve(client, old_job)
    third = releases(run_job(root, submit(root)))
    assert third["a"] != first["a"] and third["b"] == first["b"]
    assert 1.98 < spent(client) <= 2 and spent(other) == epsilon
    assert len(list(client.glob("state/data/*.jsonl"))) == 2, "one training set and one test set"


@pytest.mark.slow
def test_seeds_share_the_privacy_budget_as_forecast(root):
    client, job = deploy_reviews(root, DP_SGD), submit(root, "seeds=[0, 1]")
    (forecast,) = details(approve(client, job), "forecast", "epsilon")
    for seed in (0, 1):
        run_job(root, job, seed)
    assert spent(client) == pytest.approx(forecast, rel=1e-3) and 0.495 < forecast <= 0.5


def keyword_teacher(texts):
    return np.array(
        [[0.9, 0.1] if text.split()[0] in WORDS["bad"] else [0.1, 0.9] for text in texts]
    )


@pytest.mark.slow
def test_unlabeled_job_with_a_model_only_client_reports_federated_accuracy(root):
    client = deploy_reviews(root, "allow = ['defaults', 'student_evaluation']", list("abc"))
    for name in "bc":  # enough for the accuracy to stand out from the noise
        write_csv(root / "clients" / name / "test.csv", reviews(60, f"test {name}"))
    teacher = {"model": "callable", "function": f"{__name__}:keyword_teacher"}
    configure(client, data={}, teacher={"model": "frozen", "name": "./private.csv"})
    with raises(ModelError, key="teacher.name"):
        check_client(client)
    configure(client, data={}, teacher=teacher | {"class_names": ["bad", "good"]})
    make_plan(read_scenario(root / "server/scenario.toml", ["run.backend=remote"]))
    with raises(ScenarioError, key="labels.keep"):
        submit(root, "labels={}")
    run = run_job(root, submit(root, "student.epochs=10"))
    assert set(releases(run)) == set("abc")
    local = [
        read_json(f)["student"]["accuracy"] for f in root.glob("*/[bc]/state/*/0/student.json")
    ]
    (lead,) = federated_headline(load_results(run.root.parent))
    noise = read_json(run.result)["client_evaluation"]["noise_errors"]["accuracy"]
    assert lead.details["accuracy"] == pytest.approx(np.mean(local), abs=2 * noise)
    assert min(local) > 0.6
    assert lead in write_report(run.root.parent).read_text()
    assert lead in (run.root / "student/README.md").read_text()
    assert releases(run_job(root, submit(root))) == releases(run), "including instance weights"


@pytest.mark.slow
def test_job_delivers_pretraining_data_that_only_consenting_clients_use(root):
    client = deploy_reviews(root, "allow = ['defaults', 'codistillation']", ["a", "b"])
    set_policy(client, "allow = ['defaults', 'pretraining']")
    write_csv(root / "server/labeled.csv", reviews(200, "labeled"))
    server = "server={source='labeled.csv', max_samples=40, pretrain_teachers=true}"
    job = submit(
        root,
        "data={source='labeled.csv', transfer={from='train', max_samples=60}}",
        server,
        "algorithm={name='consensus', rounds=2}",
    )
    assert events(run_job(root, job), code="pretraining_skipped", clients=["b"])
    assert [path.parents[3] for path in root.rglob("pretrained")] == [client]
    assert (root / "clients/b/state" / job.id / "0/personal").is_dir()
    with raises(DeployError, code="malformed_job"):
        receive_job(client, job.to_bytes().replace(b'"labels": [\n    ', b'"labels": [7'))


def test_check_refuses_a_teacher_for_another_input_type(root):
    write_csv((client := deploy_reviews(root)) / "table.csv", reviews(10, "own"))
    configure(client, data={"path": "table.csv", "input_type": "table"})
    with raises(ModelError, key="teacher.model", code="wrong_input_type"):
        check_client(client)


def test_client_under_dp_is_told_of_its_footer_and_keeps_it(root):
    client = deploy_reviews(root)
    file = client / read_client_settings(client).data.path
    rows = pd.read_csv(file)
    rows["text"] += [f" order{index}x.\nSent from my phone" for index in rows.index]
    rows.to_csv(file, index=False)
    job = submit(root, "privacy.epsilon=3")
    assert "boilerplate" in codes(approve(client, job))
    stored = Samples.read(client / "state" / job.id / "0/private.jsonl").inputs
    assert list(stored) == list(rows["text"])


@pytest.mark.slow
def test_no_epsilon_is_forecast_after_a_release_without_dp(root):
    client = deploy_reviews(root)
    approve(client, early := submit(root, "privacy={epsilon=3, mechanism.name='dp-sgd'}"))
    approve(client, exact := submit(root))
    transfer_id = fingerprint(exact.public[0].transfer)
    assert not read_refusal(ask(client, exact.runs[0], "predict_transfer", transfer_id=transfer_id))
    reply = ask(client, early.runs[0], "train")
    assert_refused(reply, BudgetError, code="unprotected_releases")
    assert "forecast" not in codes(review_job(client, early.id))
    with raises(BudgetError, code="unprotected_releases"):
        approve(client, submit(root, "privacy.epsilon=3"))
    lines = approve(client, submit(root, "privacy.mechanism={name='dp-sgd', noise_multiplier=9}"))
    assert "unprotected_releases" in codes(lines) and "forecast" not in codes(lines)
    assert spent(client) == 0

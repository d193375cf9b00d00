"""A review describes what this client would do, which can differ from what the job asks for."""

import pytest

from fedkd._utils.file_hashes import hash_directory
from fedkd.app.deploy.approval.decisions import receive_job, review_job
from fedkd.federation.privacy.policy import parse_policy
from fedkd.federation.releases.class_sums import ClassSums
from fedkd.federation.statistic_steps import statistic_step
from tests.app.deploy import hospitals
from tests.app.deploy.coordinator import ask
from tests.app.deploy.federation import set_policy
from tests.app.deploy.jobs import approve, details, review, submit
from tests.app.deploy.reviews import DP_SGD, configure, deploy_reviews
from tests.errors import codes, run_cli


def test_review_omits_the_jobs_teacher_and_says_if_none_is_trained(tmp_path):
    client = deploy_reviews(tmp_path / "d", "epsilon = 2")
    lines = review(client)
    keys = details(lines, "change", "key")
    assert "student.epochs" in keys and "teacher.epochs" not in keys
    assert details(lines, "teacher", "used") == {True}
    lines = review(client, "privacy={epsilon=1, mechanism.name='gaussian'}")
    assert details(lines, "teacher", "used") == {False}


@pytest.mark.parametrize(("policy", "is_revealed"), [("", True), (DP_SGD, False)])
def test_review_says_that_only_dp_hides_the_exact_size(tmp_path, policy, is_revealed):
    assert ("exact_size" in codes(approve(deploy_reviews(tmp_path / "d", policy)))) == is_revealed


@pytest.mark.slow
def test_review_says_if_the_client_adds_more_noise_than_the_job_asks_for(tmp_path):
    client = deploy_reviews(tmp_path / "d", "epsilon = 2")
    assert "dp_added" in codes(review(client))
    assert not {"dp_added", "epsilon_reduced"} & set(codes(review(client, "privacy.epsilon=2")))
    (granted,) = details(review(client, "privacy.epsilon=3"), "epsilon_reduced", "granted")
    assert granted == pytest.approx(2, rel=0.01)


@pytest.mark.slow
def test_review_warns_that_a_job_without_dp_voids_the_earlier_guarantee(tmp_path):
    client = deploy_reviews(root := tmp_path / "d")
    receive_job(client, (exact := submit(root)).to_bytes())
    assert "voids_guarantee" not in codes(review_job(client, exact.id))
    set_policy(client, DP_SGD)
    approve(client, private := submit(root))
    ask(client, private.runs[0], "train")
    set_policy(client)
    assert "voids_guarantee" in codes(review_job(client, exact.id))


@pytest.mark.parametrize(("limit", "is_approvable"), [(10, True), (99, False)])
def test_approval_is_only_suggested_if_it_can_succeed(tmp_path, capsys, limit, is_approvable):
    client = deploy_reviews(root := tmp_path / "d", f"min_train_samples = {limit}")
    receive_job(client, submit(root).to_bytes())
    run_cli("deploy", "review", client)
    assert ("fedkd deploy approve" in capsys.readouterr().out) == is_approvable


@pytest.mark.parametrize("mechanism", ["none", "gaussian"])
def test_suppression_is_only_described_for_exact_statistics(mechanism):
    policy = parse_policy(
        {"mechanism": {"name": mechanism}, "statistics": [{"name": "class_sums"}]}
    )
    text = statistic_step(ClassSums(), policy).reveals
    assert (ClassSums.exact_note in text) == (mechanism == "none")


@pytest.mark.parametrize(("policy", "is_exposed"), [("", True), (DP_SGD, False)])
def test_review_warns_of_membership_inference_and_leaves_no_trace(tmp_path, policy, is_exposed):
    client = deploy_reviews(root := tmp_path / "d", policy)
    receive_job(client, (job := submit(root)).to_bytes())
    before = hash_directory(client, "state")
    assert ("membership_exposed" in codes(review_job(client, job.id))) == is_exposed
    assert hash_directory(client, "state") == before


def test_review_states_the_cost_of_the_job_before_its_settings(tmp_path):
    client = deploy_reviews(tmp_path / "d", DP_SGD)
    lines = review(client)
    found = [getattr(line, "code", "") for line in lines]
    assert found.index("job_epsilon") < found.index("forecast") < found.index("change")
    assert [*details(lines, "job_epsilon", "epsilon")] == [pytest.approx(0.5, rel=0.01)]  # half


@pytest.mark.slow
def test_review_names_a_teacher_that_cannot_read_the_inputs(tmp_path):
    client = hospitals.deploy(tmp_path) / "clients/a"
    configure(client, teacher={"model": "bow"})
    assert details(review(client), "unusable_teacher", "key") == {"teacher.model"}


def test_review_lists_all_obstacles_at_once_with_the_new_classes(tmp_path):
    policy = "allow = ['test_metrics']\nmin_train_samples = 99\nmax_queries = 1\n"
    client = deploy_reviews(tmp_path / "d", f"{policy}approval.require_secure_aggregation = true")
    lines = review(client, "labels.keep=['bad', 'fair', 'good']")
    assert details(lines, "refused", "key") >= {
        "privacy.secure_aggregation",
        "min_train_samples",
        "allow.predictions",
    }
    assert details(lines, "new_classes", "count") == {1}
    assert not list(client.glob("state/*/0"))

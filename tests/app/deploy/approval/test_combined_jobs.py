"""Two jobs on the same data need the operator unless both have DP, and the review says why."""

import shutil
import tomllib
from pathlib import Path

import pytest

from fedkd.app.deploy.approval.data_version import refresh_data
from fedkd.app.deploy.approval.decisions import (
    approve_job,
    pending_jobs,
    review_job,
)
from fedkd.app.deploy.approval.new_budget import start_new_budget
from fedkd.errors import DeployError, PolicyError
from fedkd.federation.agreement import AGREEMENT_FILE
from fedkd.federation.privacy.ledger import read_ledger
from fedkd.federation.protocol.messages import read_refusal
from fedkd.federation.protocol.release import ARRAYS
from tests.app.deploy import hospitals
from tests.app.deploy.coordinator import ask
from tests.app.deploy.federation import set_policy
from tests.app.deploy.jobs import details, submit
from tests.app.deploy.reviews import configure, deploy_reviews
from tests.app.deploy.sequences import (
    AUTOMATIC,
    DP,
    NOISE,
    SECURE,
    STRICT,
    ask_statistic,
    deliver,
    statistics_job,
    upload_statistic,
)
from tests.errors import assert_refused, codes, raises
from tests.patients import patients


@pytest.fixture(scope="module")
def template(tmp_path_factory):
    return hospitals.deploy(tmp_path_factory.mktemp("hospitals"), AUTOMATIC)


@pytest.fixture
def root(template, tmp_path):
    return Path(shutil.copytree(template, tmp_path / "d"))


@pytest.fixture
def client(root):
    return root / "clients/a"


def release(root, *overrides, names="a"):
    job = statistics_job(root, *overrides)
    assert deliver(root, job, names) == names
    assert all(ARRAYS in ask_statistic(root, job, name) for name in names)
    return job


def assert_needs_operator(root, job=None):
    job = job or statistics_job(root)
    assert not deliver(root, job, "a")
    with raises(PolicyError, code="combinable_jobs"):
        approve_job(root / "clients/a", job.id, automatic=True)


def named(client, job, code):
    lines = review_job(client, job.id)
    found = (line.details["clients"] for line in lines if getattr(line, "code", "") == code)
    return "".join(name for names in found for name in names)


@pytest.mark.slow
def test_peers_that_released_in_plain_protect_a_client_that_requires_masks(root, client):
    set_policy(strict := root / "clients/d", STRICT)
    plain = release(root, names="abc")
    assert not deliver(root, plain, "d")
    secure = statistics_job(root, SECURE)
    assert deliver(root, secure) == "d"
    assert not upload_statistic(root, secure, "abcd").active
    assert named(client, secure, "clients_at_risk") == "bcd"
    assert "relies_on_peers" in codes(review_job(strict, secure.id))


@pytest.mark.slow
@pytest.mark.parametrize("members", ["abc", "abcd"], ids=["withheld", "declared-absent"])
def test_review_names_the_client_that_the_first_sum_lacked(root, client, members):
    first = statistics_job(root, SECURE)
    deliver(root, first, members)
    assert upload_statistic(root, first, members).unmask("abc") == [*"abc"]
    shutil.rmtree(client / "state" / first.id)
    for overrides in ([SECURE], []):
        assert_needs_operator(root, second := statistics_job(root, *overrides))
        assert named(client, second, "exposed_clients") == ("d" if overrides else "")
    assert_needs_operator(root, smaller := statistics_job(root, clients="ab"))
    assert named(client, smaller, "exposed_clients") == "c"


def add_patient(client):
    with (client / "train.csv").open("a") as file:
        file.write(patients(1, 99).to_csv(index=False, header=False))
    refresh_data(client)


def rename_file(client):
    (client / "train.csv").rename(client / "other.csv")
    data = tomllib.loads((client / "client.toml").read_text())["data"]
    configure(client, data=data | {"path": "other.csv"})
    refresh_data(client)
    start_new_budget(client, "another file", print)


def delete_hashes(client):
    shutil.rmtree(client / "state/rows")
    start_new_budget(client, "the same patients", print)


def damage_ledger(client):
    file = client / "state/ledger.jsonl"
    file.write_text("".join(file.read_text().splitlines(keepends=True)[1:]))
    start_new_budget(client, "a broken disk", print)


def lose_ledger(client):
    for name in ("ledger.jsonl", "spent.json"):
        (client / "state" / name).unlink()
    (client / "state/seen.json").write_text("1")
    delete_hashes(client)


def keep_only_the_ledger(client):
    for path in (client / "state").iterdir():
        if path.is_dir():
            shutil.rmtree(path)
        elif path.name != "ledger.jsonl":
            path.unlink()


@pytest.mark.slow
@pytest.mark.parametrize(
    "change",
    [add_patient, rename_file, delete_hashes, damage_ledger, lose_ledger, keep_only_the_ledger],
)
def test_release_is_not_forgotten(root, client, change):
    first = release(root)
    change(client)
    assert_needs_operator(root)
    if change is keep_only_the_ledger:  # The same job could now ask anew.
        assert not deliver(root, first, "a")
        with raises(DeployError, code="deleted_job"):
            approve_job(client, first.id)


@pytest.mark.slow
def test_review_warns_that_a_refresh_exposes_the_changed_records(root, client):
    first = release(root)
    for is_same in (True, False):
        assert_needs_operator(root, job := statistics_job(root))
        lines = review_job(client, job.id)
        assert details(lines, "combinable_job", "job") == {first.id}
        assert details(lines, "exposed_records", "same_data_version") == {is_same}
        add_patient(client)


@pytest.mark.slow
def test_only_data_that_is_all_new_gets_another_automatic_job(root, client):
    release(root)
    old = (client / "train.csv").read_text()
    patients(20, 99).assign(age=95).to_csv(client / "train.csv", index=False)
    refresh_data(client)
    assert start_new_budget(client, "other patients", print).code == "budget_started"
    assert deliver(root, statistics_job(root), "a")
    (client / "train.csv").write_text(old)
    refresh_data(client)
    assert deliver(root, job := statistics_job(root), "a")
    assert read_refusal(ask(client, job.runs[0], "query.describe")).code == (
        "samples_in_earlier_budget"
    )
    start_new_budget(client, "the first patients again", print)
    assert_needs_operator(root)


@pytest.mark.slow
@pytest.mark.parametrize("message_type", ["query.describe", "train"])
def test_exact_size_or_metric_is_a_release(tmp_path, message_type):
    client = deploy_reviews(root := tmp_path / "reviews", AUTOMATIC)
    assert deliver(root, job := submit(root), "a")
    assert not read_refusal(ask(client, job.runs[0], message_type))
    assert start_new_budget(client, "the same texts", print).code == "budget_carried_over"
    assert_needs_operator(root, submit(root))


@pytest.mark.slow
def test_first_of_two_approved_jobs_to_be_answered_sends_the_other_to_the_operator(root, client):
    first, second = (statistics_job(root) for _ in range(2))
    assert deliver(root, first, "a") and deliver(root, second, "a")
    agreement = client / "state" / AGREEMENT_FILE
    both = agreement.read_text()
    assert ARRAYS in ask_statistic(root, second, "a")
    assert pending_jobs(client) == [first.id]
    agreement.write_text(both)  # The ledger alone must suffice.
    assert_refused(ask_statistic(root, first, "a"), PolicyError, code="combinable_jobs")
    assert sum(bool(e["arrays"]) for e in read_ledger(client / "state/ledger.jsonl")) == 1
    assert details(approve_job(client, first.id), "combinable_job", "job") == {second.id}
    assert all(ARRAYS in ask_statistic(root, job, "a") for job in (first, second))


@pytest.mark.slow
def test_operators_approval_does_not_cover_a_job_that_slips_in_later(root, client):
    reviewed, later = (statistics_job(root) for _ in range(2))
    deliver(root, reviewed, "a")
    approve_job(client, reviewed.id)
    assert deliver(root, later, "a") and ARRAYS in ask_statistic(root, later, "a")
    assert read_refusal(ask_statistic(root, reviewed, "a"))


@pytest.mark.slow
def test_noisy_sums_may_differ_in_their_clients_but_no_exact_job_may_follow(root, client):
    for members in ("abcd", "abc"):
        assert deliver(root, job := statistics_job(root, SECURE, DP), members) == members
        assert upload_statistic(root, job, members, NOISE).unmask(members) == [*members]
    first, second = (e for e in read_ledger(client / "state/ledger.jsonl") if e["event"])
    assert first["origin"] != second["origin"] and first["epsilon_spent"] < second["epsilon_spent"]
    assert_needs_operator(root)


@pytest.mark.slow
def test_own_dp_does_not_count_in_a_sum_with_exact_peers(root, client):
    set_policy(client, f"mechanism = {{name='gaussian', noise_multiplier={NOISE}}}\n{AUTOMATIC}")
    release(root)
    release(root)
    assert_needs_operator(root, statistics_job(root, SECURE))


@pytest.mark.slow
@pytest.mark.parametrize(("mechanism", "allows_dp"), [("temperature", False), ("prototypes", True)])
def test_releases_of_fedkd_0_2_count(root, client, mechanism, allows_dp):
    old_state = Path(__file__).with_name("ledgers_0_2") / mechanism
    shutil.copytree(old_state, client / "state", dirs_exist_ok=True)
    assert_needs_operator(root, job := statistics_job(root, SECURE))
    assert "combinable_job" in codes(review_job(client, job.id))
    assert bool(deliver(root, statistics_job(root, DP), "a")) == allows_dp

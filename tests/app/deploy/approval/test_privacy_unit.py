"""A deployed client decides who its people are, and never overstates what protects them."""

import json

import pytest

from fedkd.app.deploy.approval.data_version import refresh_data
from fedkd.app.deploy.approval.decisions import check_client, review_job
from fedkd.app.deploy.approval.job_plan import JobPlan
from fedkd.app.deploy.approval.new_budget import start_new_budget
from fedkd.data.types.storage import fingerprint
from fedkd.errors import BudgetError, DataError, PolicyError
from fedkd.federation.privacy.accountant import PrivacyEvent, compute_epsilon
from fedkd.federation.privacy.budget import open_budget
from fedkd.federation.privacy.guarantee import compose_guarantee
from fedkd.federation.privacy.ledger import read_ledger
from fedkd.federation.protocol.messages import parse_description, read_refusal
from tests.app.deploy.coordinator import FIXED_NOISE, ask, forge
from tests.app.deploy.jobs import approve, submit
from tests.app.deploy.reviews import WORDS, configure, deploy_reviews, reviews
from tests.errors import codes, raises

DATA = {"path": "private.csv", "class_names": [*WORDS], "num_samples": 50}
GROUPS = {"group_column": "customer", "num_people": 10}
VISITS = {"group_column": "visit", "num_people": 40}


def write_rows(client, seed="a", prefix="c"):
    rows = (
        f"{text},{label},{prefix}{i % 9},{seed}{i}"
        for i, (text, label) in enumerate(reviews(40, seed))
    )
    (client / "private.csv").write_text("\n".join(["text,label,customer,visit", *rows]))


def write_policy(client, text):
    (client / "policy.toml").write_text(f"epsilon = 9\n{FIXED_NOISE}{text}")


def deploy(root, policy="", **data):
    client = deploy_reviews(root)
    write_policy(client, policy)
    write_rows(client)
    configure(client, data=DATA | data)
    return client


def release(client, policy=None):
    """Have a new job approved and predict for it. Return its review."""
    if policy is not None:
        write_policy(client, policy)
    approve(client, job := submit(client.parents[1]))
    review = review_job(client, job.id)
    public_id = fingerprint(job.public[0].transfer)
    assert not read_refusal(ask(client, job.runs[0], "predict_transfer", transfer_id=public_id))
    return review


@pytest.mark.parametrize(
    ("own", "requested", "expected"),
    [
        (None, None, "person"),
        (None, "record", "person"),
        ("person", "record", "person"),
        ("record", None, "record"),
        ("record", "person", "person"),
    ],
)
def test_job_can_strengthen_the_unit_but_not_weaken_it(tmp_path, own, requested, expected):
    client = deploy(root := tmp_path / "d", f"unit = '{own}'" if own else "", **GROUPS)
    job = submit(root)
    data = job.scenario["data"] | {"group_column": "label"}  # Only client.toml names the people.
    plan = JobPlan(client, forge(job, data=data, privacy={"unit": requested} if requested else {}))
    assert plan.policy.protected_unit == expected
    assert len(set(plan.private.group)) == 9
    assert plan.seeds[0].config.declared_samples == (10 if expected == "person" else 50)


@pytest.mark.slow
def test_person_level_dp_needs_a_group_column_and_a_declared_number_of_people(tmp_path):
    client = deploy(root := tmp_path / "d")
    with raises(PolicyError, key="data.group_column"):
        JobPlan(client, forge(submit(root), privacy={"unit": "person"}))
    write_policy(client, "unit = 'person'")
    with raises(PolicyError, key="data.group_column"):
        check_client(client)
    configure(client, data=DATA | {"group_column": "customer"})
    with raises(DataError, key="data.num_people"):
        JobPlan(client, submit(root))
    configure(client, data=DATA | GROUPS)
    approve(client, job := submit(root))
    assert parse_description(ask(client, job.runs[0], "query.describe"))["num_samples"] == 10


@pytest.mark.slow
@pytest.mark.parametrize("first", ["record", "person"])
def test_ledger_with_both_units_counts_both_and_only_claims_records(tmp_path, first):
    client = deploy(tmp_path / "d", **GROUPS)
    ledger = client / "state/ledger.jsonl"
    policies = {"record": "unit = 'record'", "person": ""}
    release(client, policies.pop(first))
    assert compose_guarantee(read_ledger(ledger)).unit == first
    num_entries = len(read_ledger(ledger))
    review = release(client, *policies.values())
    assert {"mixed_units", "person_not_covered"} & set(codes(review))
    entries = read_ledger(ledger)
    assert {entry["unit"] for entry in entries[num_entries:]} - {None} == {"record"}
    guarantee = compose_guarantee(entries)
    assert guarantee.unit == "record"
    both = compute_epsilon([PrivacyEvent("gaussian", 9.0, 4)], 1e-5)
    assert guarantee.epsilon == pytest.approx(both)
    write_policy(client, "unit = 'person'")
    with raises(BudgetError, key="unit"):
        JobPlan(client, submit(client.parents[1], "seeds=[1]"))


@pytest.mark.slow
@pytest.mark.parametrize(("prefix", "carries_over"), [("c", True), ("other", False)])
def test_new_records_of_the_same_people_get_no_new_budget(tmp_path, prefix, carries_over):
    client = deploy(tmp_path / "d", **GROUPS)
    release(client)
    write_rows(client, "next year", prefix)
    refresh_data(client)
    outcome = start_new_budget(client, "next year", print)
    assert (codes([outcome]) == ["budget_carried_over"]) == carries_over


def spent(client):
    return open_budget(client / "state", "").ledger.spent


@pytest.mark.slow
@pytest.mark.parametrize(
    ("before", "after"),
    [(GROUPS, {}), (GROUPS, VISITS), ({}, GROUPS)],
    ids=["removed", "changed", "added"],
)
def test_another_group_column_does_not_renew_known_peoples_budgets(tmp_path, before, after):
    client = deploy(tmp_path / "d", **before)
    release(client)
    expected = spent(client).copy()
    assert expected
    write_rows(client, "next year")
    configure(client, data=DATA | after)
    for _ in range(2):  # The first attempt must not make the new column the known one.
        start_new_budget(client, "", print)
        assert spent(client) == expected

    write_rows(client, "next year", "other")
    configure(client, data=DATA | before)
    start_new_budget(client, "", print)
    assert not spent(client)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("after", "is_from_0_4"), [({}, False), (VISITS, False), ({}, True)], ids=str
)
def test_another_group_column_cannot_add_known_people_to_a_new_budget(tmp_path, after, is_from_0_4):
    client = deploy(tmp_path / "d", **GROUPS)
    release(client)
    expected = spent(client).copy()
    if is_from_0_4:
        next(client.glob("state/rows/*.column")).unlink()
    write_rows(client, "next year", "other")
    start_new_budget(client, "", print)
    assert not spent(client)

    write_rows(client, "the first people again")
    configure(client, data=DATA | after)
    refresh_data(client)
    with raises(BudgetError, key="data.group_column"):
        release(client)
    start_new_budget(client, "", print)
    assert spent(client) == expected
    release(client)


@pytest.mark.parametrize("data", [{}, GROUPS], ids=["records", "people"])
def test_only_the_operator_can_choose_client_level_dp(tmp_path, data):
    """One record can turn a normalized sum around, which is twice what its noise is scaled to."""
    client = deploy(root := tmp_path / "d", **data)
    job = submit(root, "privacy.epsilon=1", "privacy.unit='client'")
    (client / "policy.toml").write_text("epsilon = 9")
    with raises(PolicyError, key="privacy.unit", code="weaker_unit"):
        JobPlan(client, job)
    (client / "policy.toml").write_text("epsilon = 9\nunit = 'client'")
    assert JobPlan(client, job).policy.protected_unit == "client"


@pytest.mark.slow
def test_invalid_texts_of_one_person_do_not_decide_the_approval(tmp_path):
    client = deploy(root := tmp_path / "d", path="private.jsonl", **GROUPS)
    valid = [{"text": text, "label": y, "customer": "c"} for text, y in reviews(20, "a")]
    cells = [{"text": ""}, {"text": ["a"]}, {"label": "new"}, {"customer": None}]
    invalid = [valid[0] | {"customer": "z"} | cell for cell in cells]
    (client / "private.jsonl").write_text("\n".join(map(json.dumps, invalid + valid)))
    plan = JobPlan(client, submit(root))
    assert list(plan.private.inputs) == [row["text"] for row in valid]
    assert "bad_rows" in codes(plan.notes)
    release(client)
    assert codes([start_new_budget(client, "same data", print)]) == ["budget_carried_over"]

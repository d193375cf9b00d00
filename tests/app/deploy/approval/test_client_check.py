"""``fedkd check`` finds the mistakes for which a client would refuse every job."""

import json

import pytest

from fedkd.app.deploy.approval.decisions import check_client
from fedkd.errors import DataError, PolicyError
from tests.app.deploy import wards
from tests.app.deploy.jobs import approve, details
from tests.app.deploy.reviews import configure, deploy_reviews
from tests.errors import codes, raises

DATA = {"path": "private.csv", "test": "test.csv", "num_samples": 50}
CLASSES = {"class_names": ["bad", "good"]}


@pytest.mark.parametrize(
    ("policy", "data", "kind", "fields"),
    [
        ("", DATA | {"text_column": "review"}, DataError, {"key": "data.text_column"}),
        ("", DATA | {"label_column": "stars"}, DataError, {"key": "data.label_column"}),
        ("", DATA | {"test": "missing.csv"}, DataError, {"key": "data.test"}),
        ("epsilon = 1", DATA, DataError, {"key": "data.class_names"}),
        ("epsilon = 1", {"path": "private.csv"} | CLASSES, DataError, {"key": "data.num_samples"}),
        ("min_train_samples = 99", DATA, PolicyError, {"key": "min_train_samples"}),
    ],
)
def test_check_refuses_what_approval_would(tmp_path, policy, data, kind, fields):
    client = deploy_reviews(tmp_path / "d", policy)
    configure(client, data=data)
    for step in (check_client, approve):
        with raises(kind, **fields):
            step(client)


def test_undeclared_class_in_the_data_is_found_by_check_and_by_approval(tmp_path):
    client = deploy_reviews(tmp_path / "d")
    configure(client, data=DATA | {"class_names": ["bad"]})
    for step in (check_client, approve):
        with raises(DataError, code="bad_rows"):
            step(client)


def test_check_counts_samples_and_states_a_budget_without_a_mechanism(tmp_path):
    lines = check_client(deploy_reviews(tmp_path / "d", "epsilon = 2.5"))
    assert details(lines, "data_file", "count") == {40, 20}
    assert any("2.5" in line for line in lines)


def test_large_delta_is_only_a_warning_because_a_job_can_lower_it(tmp_path):
    client = deploy_reviews(tmp_path / "d", "epsilon = 1\ndelta = 0.05")
    assert "large_delta" in codes(check_client(client))
    approve(client)


def test_check_validates_cells_against_a_pinned_schema(tmp_path):
    client = wards.deploy(tmp_path / "d", "", "130,1,good")
    (client / "schema.json").write_text(json.dumps({"fields": [wards.AGE, wards.WARD]}))
    configure(client, data=wards.DATA | {"schema": "schema.json"})
    with raises(DataError, code="schema_out_of_range"):
        check_client(client)
    (client / "policy.toml").write_text("epsilon = 1")
    assert "schema_out_of_range" in codes(check_client(client)), "DP repairs the cell"


def test_topic_client_needs_texts_but_no_labels(tmp_path):
    client = deploy_reviews(tmp_path / "d")
    configure(client, topics={}, data={"path": "private.csv", "label_column": "absent"})
    assert details(check_client(client), "data_file", "count") == {40}
    (client / "policy.toml").write_text("epsilon = 1")
    configure(client, data=DATA)
    assert "topics_without_dp" in codes(check_client(client))
    configure(client, data=DATA | {"text_column": "review"})
    with raises(DataError, key="data.text_column"):
        check_client(client)


def test_check_says_if_no_roster_is_installed(tmp_path):
    client = deploy_reviews(tmp_path / "d")
    assert "no_roster" not in codes(check_client(client))
    (client / "roster.json").unlink()
    assert "no_roster" in codes(check_client(client))

"""Each client validates its own table against the schema that it accepted."""

import json

import numpy as np
import pytest

from fedkd.app.deploy.approval.decisions import receive_job, review_job
from fedkd.app.deploy.approval.job_plan import JobPlan
from fedkd.errors import DataError, PolicyError
from fedkd.federation.protocol.messages import parse_description
from tests.app.deploy.coordinator import ask
from tests.app.deploy.jobs import approve
from tests.app.deploy.reviews import DP_SGD, configure
from tests.app.deploy.wards import AGE, AUTOMATIC, DATA, ROWS, WARD, deploy, offer
from tests.errors import raises


@pytest.mark.slow
@pytest.mark.parametrize(
    ("row", "expected", "code"),
    [
        ("130,1,good", [(99, "1")], "schema_out_of_range"),
        ("old,1,good", [(np.nan, "1")], "schema_invalid"),
        ("30,secret,good", [(30, "")], "schema_unknown_category"),
        ("30,1,secret", [], "bad_rows"),
        ("30,1,good,secret", [], "bad_rows"),
    ],
)
def test_invalid_row_is_only_visible_to_the_operator_under_dp(tmp_path, row, expected, code):
    seen = []
    for name, extra in (("without", ()), ("with", (row,))):
        client = deploy(tmp_path / name, DP_SGD + AUTOMATIC, *extra)
        job = offer(client)
        assert receive_job(client, job.to_bytes())
        reply = ask(client, job.runs[0], "query.describe")
        private = JobPlan(client, job).private.inputs
        seen.append((parse_description(reply), list(private[:20])))
    assert seen[0] == seen[1]
    np.testing.assert_equal(list(private[20:]), expected)
    assert code in [getattr(line, "code", "") for line in review_job(client, job.id)]


def test_invalid_cells_are_refused_without_dp(tmp_path):
    client = deploy(tmp_path / "d", "", *["130,1,good"] * 7)
    location = ["a.csv", "7 values", f"row {len(ROWS) + 1}"]
    with raises(DataError, value="age", code="schema_out_of_range", mentions=location):
        approve(client, job := offer(client))
    configure(client, data=DATA | {"on_bad_cells": "repair"})
    assert JobPlan(client, job).private.inputs.numbers.max() == 99


@pytest.mark.parametrize("policy", ["", DP_SGD], ids=["exact", "dp"])
def test_only_training_rows_are_repaired(tmp_path, policy):
    client = deploy(tmp_path / "d", policy, "130,7,good")
    configure(client, data=DATA | {"test": "a.csv", "on_bad_cells": "repair"})
    plan = JobPlan(client, offer(client))
    assert (plan.private.inputs[20], plan.test.inputs[20]) == ((99, ""), (130, "7"))


def test_operator_hears_of_people_in_both_files(tmp_path):
    client = deploy(tmp_path / "d", "")
    for name, first in (("a.csv", 0), ("b.csv", 15)):
        rows = (f"{row},P{first + index}" for index, row in enumerate(ROWS))
        (client / name).write_text("\n".join(["age,ward,label,id", *rows]))
    configure(client, data=DATA | {"test": "b.csv", "group_column": "id"})
    notes = JobPlan(client, offer(client)).notes
    assert [n.details["count"] for n in notes if n.code == "groups_in_both_splits"] == [5]


@pytest.mark.slow
def test_job_changes_a_column_type_only_if_the_operator_pins_it(tmp_path):
    client = deploy(tmp_path / "d", "")
    approve(client, first := offer(client))
    assert any('"maximum": 99' in line for line in review_job(client, first.id))
    changed = [AGE, {"name": "ward", "type": "number"}]
    with raises(PolicyError, value="ward", code="changed_column_type"):
        approve(client, second := offer(client, *changed))
    (client / "agreed.json").write_text(json.dumps({"fields": changed}))
    configure(client, data=DATA | {"schema": "agreed.json"})
    approve(client, second)
    with raises(PolicyError, key="data.schema", value="ward"):
        JobPlan(client, first)


@pytest.mark.slow
def test_coordinator_cannot_search_for_the_maximum_with_automatic_approval(tmp_path):
    client = deploy(tmp_path / "d", AUTOMATIC)
    jobs = [offer(client, AGE | {"constraints": {"maximum": m}}, WARD) for m in (60, 70)]
    (client / "a.csv").write_text("\n".join(["age,ward,label", *ROWS, "65,1,good"]))
    assert [receive_job(client, job.to_bytes()) for job in jobs] == [False, False]
    approve(client, jobs[1])
    assert receive_job(
        client, offer(client, AGE | {"constraints": {"maximum": 70}}, WARD).to_bytes()
    )

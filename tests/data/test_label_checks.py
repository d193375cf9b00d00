"""Columns that give the label away and codes for "missing", by every entry point."""

import warnings

import numpy as np
import pandas as pd
import pytest
import torch

import fedkd
from fedkd.app.deploy.approval.client_check import application_size
from fedkd.app.deploy.approval.data_version import load_settings
from fedkd.app.deploy.approval.decisions import check_client, receive_job, review_job
from fedkd.data.checks.label_checks import check_labels
from fedkd.data.coverage.column_summaries import ColumnSummary
from fedkd.data.coverage.table_rules import check_tables, summarize_table
from fedkd.data.samples import Samples
from fedkd.data.schema import draft_schema
from fedkd.data.types.table import TableRows
from fedkd.federation.privacy.policy import read_client_policy
from tests.app.deploy import wards
from tests.app.deploy.reviews import configure
from tests.errors import codes

RNG = np.random.default_rng(0)
SIZE = 400
LABEL = np.sort(RNG.integers(2, size=SIZE))
AGE = RNG.uniform(20, 90, SIZE).round(1)
NOISE = RNG.normal(size=SIZE)
WARD = RNG.integers(20, size=SIZE)
ROUNDED_INCOMES = 1e3 * np.append(np.repeat(np.arange(20, 100, 5), 20), [150, 200, 300, 500])


def samples(column, label=LABEL, **fields):
    rows = TableRows.from_columns({"age": AGE, "x": column}, "", None)
    return Samples.of(rows, label, **fields)


def columns(notices, code="label_leak"):
    found = (n for n in notices if getattr(n, "code", "") == code)
    return {finding["column"] for notice in found for finding in notice.details["findings"]}


@pytest.mark.parametrize(
    ("column", "is_leak"),
    [
        (np.array(["bus", "car", "ambulance", "transfer"])[2 * LABEL + (NOISE > 0)], True),
        (np.arange(SIZE), True),
        (np.where(LABEL, NOISE, np.nan), True),
        ([f"reason {row}" if label else "" for row, label in enumerate(LABEL)], True),
        (np.where(np.arange(SIZE) % 70 == 30, 1 - LABEL, LABEL) + NOISE / 100, True),
        (3 * LABEL + NOISE, False),
        ([f"id {row}" for row in range(SIZE)], False),
        (np.zeros(SIZE), False),
    ],
)
def test_leaks_differ_from_strong_predictors_and_ids(column, is_leak):
    assert columns(check_labels({"a": samples(column)})) == ({"x"} if is_leak else set())


@pytest.mark.parametrize(
    ("names", "agreement", "is_found"),
    [(["Bad", "Good"], 0.85, True), (["Bad", "Good"], 0.5, False), (["no", "yes"], 0.85, False)],
)
def test_annotator_is_found_by_the_names_of_the_classes(names, agreement, is_found):
    opinions = np.where(np.random.default_rng(1).random(SIZE) < agreement, LABEL, 1 - LABEL)
    column = [names[opinion].lower() for opinion in opinions]
    found = columns(check_labels({"a": samples(column)}, "label", names))
    assert found == ({"x"} if is_found else set())


def test_leak_is_found_across_small_sites_and_at_a_single_one():
    leaky = samples(LABEL + NOISE / 100)
    small = {str(start): leaky.select(range(start, SIZE, 20)) for start in range(20)}
    assert not check_labels({"0": small["0"]})
    assert columns(check_labels(small)) == {"x"}
    (warning,) = check_labels({"a": samples(NOISE), "b": leaky})
    assert [finding["site"] for finding in warning.details["findings"]] == ["b"]


def test_constant_of_a_person_is_no_leak():
    visits = samples(NOISE).select(np.repeat(np.arange(0, SIZE, 10), 50))
    assert check_labels({"a": visits})
    assert not check_labels(
        {"a": visits.with_columns(group=tuple(map(str, np.arange(2000) // 50)))}
    )


@pytest.mark.parametrize(("noise", "expected"), [(0.05, {"x"}), (0.4, set())])
def test_continuous_label_is_judged_before_binning(noise, expected):
    target = RNG.normal(size=SIZE)
    data = samples(np.exp(target + noise * NOISE), np.digitize(target, [-1, 0, 1]), target=target)
    assert columns(check_labels({"a": data})) == expected


@pytest.mark.parametrize(
    ("ordinary", "code", "expected"),
    [
        (10 * NOISE, [-200] * 5, {"-200"}),
        (AGE, [888] * 5, {"888"}),
        (AGE, [-7, -8] * 5, {"-7", "-8"}),
        (AGE, [-999], {"-999"}),
        (LABEL, [9] * 5, {"9"}),
        (AGE, [455], set()),
        (AGE.clip(max=80), [], set()),
        (np.exp(2 * NOISE).clip(max=60), [], set()),
        (255 * LABEL, [], set()),
        (AGE.clip(max=80).round(), [99] * 20, {"99"}),
        (WARD % 5 + 1.0, [-9] * 5, {"-9"}),
        (72 + 12 * NOISE, [0] * 20, {"0"}),
        (72 + 12 * NOISE, [0] * 300, set()),
        (np.exp(10 + NOISE / 2), [0] * 80, set()),
        (ROUNDED_INCOMES, [1_000_000] * 8, set()),
        (NOISE.clip(max=0.9).round(2), [1] * 60, set()),
    ],
)
def test_missing_value_codes_are_found_by_their_distribution(ordinary, code, expected):
    assert ColumnSummary.of(np.append(ordinary, code)).sentinels.keys() == expected


def reported_codes(sites, public=None):
    reference = {} if public is None else summarize_table({"x": public})
    findings = check_tables(reference, {name: {"x": x} for name, x in sites.items()}, {})
    return {(f.site, f.count) for f in findings if f.problem.code == "missing_value_code"}


@pytest.mark.parametrize(("num_others", "is_reported"), [(3, True), (100, False)])
def test_floor_of_many_measurements_is_no_code_where_it_lies_apart(num_others, is_reported):
    table = {f"x{index}": NOISE.clip(0) for index in range(num_others)}
    table["apart"] = np.append(72 + 12 * NOISE[20:], [0] * 20)
    table["coded"] = np.append(72 + 12 * NOISE[20:], [-999] * 20)
    columns = {finding.column for finding in check_tables({}, {"a": table}, {})}
    assert columns == ({"apart", "coded"} if is_reported else {"coded"})


@pytest.mark.parametrize(("num_others", "expected"), [(3, {"dose"}), (500, set())])
def test_difference_between_small_sites_must_stand_out_among_all_columns(num_others, expected):
    others = {f"x{index}": np.arange(10.0) for index in range(num_others)}
    dose = np.arange(20.0, 30)
    tables = {"a": others | {"dose": dose}, "b": others | {"dose": 1000 * dose}}
    assert {finding.column for finding in check_tables({}, tables, {})} == expected


def test_codes_are_judged_on_all_sites_together():
    sites = {str(site): np.append(AGE[site::3], -1) for site in range(3)}
    assert not reported_codes({"0": sites["0"]})
    assert reported_codes(sites) == {("0", 1), ("1", 1), ("2", 1)}
    full_time = np.append(40 + 2 * NOISE, [0] * 20)
    assert reported_codes({"a": full_time}) == {("a", 20)}
    assert not reported_codes({"a": full_time, "b": (AGE - 20) / 1.5})


@pytest.mark.parametrize(("value", "expected"), [(250, set()), (888, {("new", 1)})])
def test_one_high_value_is_no_code_unless_it_is_remote(value, expected):
    assert reported_codes({"new": np.append(AGE[:99], value)}, public=AGE) == expected


def test_small_code_is_reported_unless_a_draft_gives_it_an_indicator():
    ages = np.append(AGE, [-1] * 20)
    assert reported_codes({"a": ages}) == {("a", 20)}
    assert draft_schema([{"age": ages}])["age"].special_values == ("-1",)


def test_class_that_is_a_missing_value_code_is_reported():
    data = {"a": samples(NOISE, np.where(NOISE > 1.5, 2, LABEL))}
    assert columns(check_labels(data, "y", ["0", "1", "77"]), "missing_value_code") == {"y"}
    assert not columns(check_labels(data, "y", ["0", "1", "2"]), "missing_value_code")


@pytest.mark.parametrize("has_mistakes", [True, False])
def test_simulation_and_site_give_the_same_warnings(has_mistakes, tmp_path):
    label = np.where(LABEL, "good", "bad")
    frame = pd.DataFrame({"age": AGE, "ward": WARD, "label": label})
    if has_mistakes:
        frame.loc[:9, ["age", "label"]] = -200, "?"
        frame["ward"] += 100 * pd.factorize(frame.label)[0]
    client = wards.deploy(tmp_path / "deployment", "")
    frame.to_csv(client / "a.csv", index=False)
    configure(client, data={"path": "a.csv", "input_type": "table"}, teacher={"model": "mlp"})
    data = {"source": str(client / "a.csv"), "input_type": "table"}
    scenario = {"name": "a", "data": data, "clients.count": 2, "run.output_dir": str(tmp_path)}
    simulated, at_site = fedkd.plan(scenario).warnings, check_client(client)
    # The simulation drafts a schema, in which the code is a special value.
    assert not columns(simulated, "missing_value_code")
    assert columns(at_site, "missing_value_code") == ({"age"} if has_mistakes else set())
    for found in (simulated, at_site):
        assert columns(found) == ({"ward"} if has_mistakes else set())
    assert ("excluded_classes" in codes(simulated)) == has_mistakes
    assert ("missing_value_marker" in codes(at_site)) == has_mistakes
    assert application_size(client, load_settings(client), read_client_policy(client)) == SIZE


def test_review_of_a_job_reports_a_leak_and_still_approves_it(tmp_path):
    rows = [f"{20 + row % 7},{1 + row % 2},{('bad', 'good')[row % 2]}" for row in range(60)]
    client = wards.deploy(tmp_path / "deployment", wards.AUTOMATIC)
    (client / "a.csv").write_text("\n".join(["age,ward,label", *rows]))
    job = wards.offer(client)
    assert receive_job(client, job.to_bytes())
    assert columns(review_job(client, job.id)) == {"ward"}


@pytest.mark.parametrize("student", [None, torch.nn.Linear(2, 2)])
def test_distill_takes_the_teachers_class_as_the_label(student):
    for column, expected in ((LABEL, {"x"}), (NOISE, set())):
        transfer = pd.DataFrame({"age": AGE, "x": column})
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            fedkd.distill([np.eye(2)[LABEL]], transfer, student=student, epochs=1)
        assert columns(warning.message.args[0] for warning in caught) == expected

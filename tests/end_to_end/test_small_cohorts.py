"""Tiny cohorts run the rounds, and send no statistics where those would be noise."""

import numpy as np
import pandas as pd
import pytest

import fedkd
from fedkd.app.audit.run import audit_seed
from fedkd.app.run.task_type import make_plan
from fedkd.app.scenario.load import parse_scenario
from fedkd.data.roles.data_profile import ColumnRoles, infer_column_roles
from fedkd.data.schema import DataSchema
from fedkd.generators import Perturbation, TableKind, load_generator, schema_generator
from fedkd.generators.tables.kind import SUM_SCALE
from fedkd.models.training.anchored_teacher import label_weight
from fedkd.results.seed_result import read_result
from tests.announcements import announced_steps
from tests.errors import raises
from tests.generators.conftest import bounded

SHORT = {"data.transfer.max_samples": 400, "teacher.max_steps": 15, "student.max_steps": 30}


def cohort(num_rows, num_columns, seed=0):
    labels = np.arange(num_rows) // 3 % 2
    values = np.random.default_rng(seed).normal(size=(num_rows, num_columns)) + labels[:, None]
    return pd.DataFrame(values).add_prefix("x").assign(label=labels)


def schema(num_columns):
    fields = [bounded(f"x{index}", "number", -4, 4) for index in range(num_columns)]
    return DataSchema.from_dict({"fields": fields})


def fit(sites, folder, changes=None, **options):
    overrides = SHORT | {"algorithm.rounds": 2, "run.baselines": False, "data.test_size": 0}
    overrides |= (changes or {}) | {"run.output_dir": str(folder)}
    return fedkd.fit(sites, label="label", overrides=overrides, **options)


@pytest.mark.slow
def test_forecast_of_the_noise_matches_the_difference_of_two_releases():
    kind = TableKind(2, schema(200))
    rows = schema_generator(kind.schema, 2).draw(40, seed=0)[0]
    labels = np.arange(40) % 2
    sums = [kind.compute(rows, labels, Perturbation(key))["sums"][:, 2:] for key in (b"a", b"b")]
    noise = (sums[0] - sums[1]).sum(axis=0) / np.sqrt(2) / (SUM_SCALE * kind.unit)
    distance = np.linalg.norm(noise) / 16  # Forty people count as 16.
    assert kind.center_noise({"a": 40}) == pytest.approx(distance, rel=0.25)


def test_shared_noise_can_make_the_statistics_of_tiny_sites_worth_sending():
    kind = TableKind(2, schema(50))
    sizes = {str(site): 5 for site in range(30)}
    assert kind.center_noise(sizes, num_sharing=10) < 1 < kind.center_noise(sizes)


def test_client_draws_the_same_rows_from_a_generator_without_statistics():
    generator = schema_generator(schema(3), 2)
    (rows, name), (copies, same) = (
        each.draw(20, seed=0) for each in (generator, load_generator(generator.to_bytes()))
    )
    assert name == same
    np.testing.assert_array_equal(rows.numbers, copies.numbers)


def test_labels_weigh_less_only_in_a_small_cohort():
    assert label_weight(1 / 3, 40, num_classes=2) == pytest.approx(1 / 3)
    assert label_weight(1 / 3, 40, num_classes=4) == pytest.approx(2 / 3)
    assert label_weight(1 / 3, 400, num_classes=2) == pytest.approx(1)


@pytest.mark.slow
@pytest.mark.parametrize(("num_rows", "is_skipped"), [(36, True), (300, False)])
def test_check_says_if_no_statistics_would_be_requested(tmp_path, num_rows, is_skipped):
    cohort(num_rows, 40).to_csv(tmp_path / "rows.csv", index=False)
    data = {"source": str(tmp_path / "rows.csv"), "label_column": "label", "input_type": "table"}
    values = {"name": "cohort", "data": data, "clients": {"count": 3}}
    values |= {"teacher": {"model": "mlp"}, "student": {"model": "mlp"}}
    plan = make_plan(parse_scenario(values))
    found = [getattr(text, "code", "") for _, text in plan.releases]
    assert ("statistics_skipped" in found) == is_skipped
    assert ("table_statistics" in announced_steps(plan)) != is_skipped


@pytest.mark.slow
@pytest.mark.usefixtures("blank_charts")
@pytest.mark.parametrize(("num_columns", "is_skipped"), [(60, True), (4, False)])
def test_tiny_cohort_learns_in_rounds_with_or_without_statistics(tmp_path, num_columns, is_skipped):
    rows = cohort(48, num_columns)
    result = fit([rows[start::3] for start in range(3)], tmp_path)
    run = result.seeds[0]
    assert [record["teachers"] for record in read_result(run).rounds[1:]] == ["anchored"] * 2
    released = {entry["kind"] for entry in run.records("ledger")}
    assert (TableKind.statistic not in released) == is_skipped
    test = cohort(200, num_columns, seed=1)
    assert np.mean(result.student.predict(test.drop(columns="label")) == test["label"]) > 0.7


@pytest.mark.slow
@pytest.mark.usefixtures("blank_charts")
def test_site_of_three_rows_and_class_of_one_give_a_student(tmp_path):
    rows = cohort(43, 4).assign(label=[2, *(np.arange(42) % 2)])
    student = fit([rows[:3], rows[3:23], rows[23:]], tmp_path).student
    probs = student.predict_proba(rows.drop(columns="label"))
    assert probs.shape == (len(rows), 3) and np.isfinite(probs).all()


@pytest.mark.slow
@pytest.mark.usefixtures("blank_charts")
def test_audit_attacks_no_statistics_that_were_skipped(tmp_path, monkeypatch):
    monkeypatch.setattr("fedkd.app.audit.trials.MIN_CANDIDATES", 2)
    rows = cohort(72, 60)
    sites = [rows[start::3] for start in range(3)]
    (run,) = fit(sites, tmp_path, {"data.test_size": 0.4, "algorithm.rounds": 1}).seeds
    attacks = set(audit_seed(run).membership["site-0"])
    assert "reference-model" in attacks
    assert not {"class-sums", "counts", "second-moments"} & attacks


@pytest.mark.slow
@pytest.mark.usefixtures("blank_charts")
@pytest.mark.parametrize(("rows_per_person", "is_ignored"), [(100, True), (1, False)])
def test_statistics_of_few_people_are_ignored(tmp_path, rows_per_person, is_ignored):
    rows = cohort(300, 20).assign(person=np.arange(300) // rows_per_person)
    sites = [rows[start : start + 100] for start in (0, 100, 200)]
    changes = {"data.group_column": "person", "algorithm.rounds": 1}
    if is_ignored:
        with raises(ValueError, code="too_few_people"):
            fit(sites, tmp_path, changes)
    (run,) = fit(sites, tmp_path, changes, schema=schema(20)).seeds
    generator = load_generator(run.generator.read_bytes())
    assert isinstance(generator, type(schema_generator(schema(1), 2))) == is_ignored


def test_columns_are_no_copies_of_a_label_that_never_repeats():
    columns = {"x": [0.3, 0.1, 0.7], "y": [5.0, 9.0, 2.0]}
    for labels in (["a", "b", "c"], [1, 2, 3]):
        roles = infer_column_roles(columns | {"label": labels}, ColumnRoles("", "label", ""))
        assert roles.features == ("x", "y")

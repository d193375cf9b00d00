"""Table generators fit the columns that real files have, and name those that they cannot."""

import numpy as np
import pytest
from sklearn.metrics import log_loss, roc_auc_score

from fedkd.data.schema import DataSchema
from fedkd.data.types.table import TableRows
from fedkd.federation.releases.drawn_queries import Template
from fedkd.generators import SENSITIVITY, TableKind
from fedkd.models.tabular.preprocessing import TableEncoder
from tests.generators.attacks import Dataset
from tests.generators.conftest import bounded
from tests.generators.over_sites import fit_over_sites

SIZE = 3000


def fit(fields, columns, labels, noise_multiplier=0.0):
    """Return the rows, and the generator of three sites without DP or of one with it."""
    schema = DataSchema.from_dict({"fields": fields})
    rows = TableRows.from_arrays(columns, schema)
    kind = TableKind.plan(schema, 2, len(labels), noise_multiplier)
    if not noise_multiplier:
        parts = np.array_split(np.arange(len(labels)), 3)
        return rows, fit_over_sites(Dataset(kind, rows, labels), parts, 0)
    rng = np.random.default_rng(0)
    stddev = noise_multiplier * SENSITIVITY
    total = {name: rng.normal(a, stddev) for name, a in kind.compute(rows, labels, None).items()}
    return rows, kind.fit(total, stddev)


def named_columns(generator):
    return {notice.code: notice.details.get("columns") for notice in generator.warnings()}


def codes_field(count):
    return {"name": "code", "constraints": {"enum": [f"c{index}" for index in range(count)]}}


@pytest.mark.parametrize("kind", ["number", "integer"])
@pytest.mark.parametrize(("low", "high", "point"), [(0, 900, 0), (-500, 900, 0), (1, 900, 900)])
def test_point_mass_keeps_its_exact_value_its_share_and_its_risk(kind, low, high, point):
    rng = np.random.default_rng(0)
    is_point = rng.random(SIZE) < 0.8
    amounts = np.where(is_point, point, rng.integers(low, high, SIZE)).astype(float)
    labels = (rng.random(SIZE) < np.where(is_point, 0.1, 0.6)).astype(int)
    rows, generator = fit([bounded("amount", kind, low, high)], {"amount": amounts}, labels)
    drawn, _ = Template.of(rows).draw(generator, 4000, run_seed=0)
    assert (drawn.numbers == point).mean() == pytest.approx(0.8, abs=0.03)
    assert generator.predict_proba(drawn)[:, 1].mean() == pytest.approx(labels.mean(), abs=0.03)
    assert not generator.warnings()


@pytest.mark.parametrize("noise_multiplier", [0, 1.4])
@pytest.mark.parametrize(("low", "high"), [(0, 3e5), (0, 1e7), (-1e9, 1e9)])
def test_heavy_tail_in_a_generous_range_keeps_its_signal(low, high, noise_multiplier):
    rng = np.random.default_rng(0)
    incomes = rng.lognormal(10.5, 0.6, SIZE).clip(max=3e5)
    labels = (rng.logistic(size=SIZE) < 2.5 * (np.log(incomes) - 10.5)).astype(int)
    field = bounded("income", "number", low, high)
    rows, generator = fit([field], {"income": incomes}, labels, noise_multiplier)
    risks = generator.predict_proba(rows)[:, 1]
    assert roc_auc_score(labels, risks) > roc_auc_score(labels, incomes) - 0.03
    drawn, _ = Template.of(rows).draw(generator, 4000, run_seed=0)
    assert np.median(drawn.numbers) == pytest.approx(np.median(incomes), rel=0.15)
    assert ((drawn.numbers < 0) | (drawn.numbers > 1e6)).mean() < 0.01
    assert 0.5 < TableEncoder.fit(drawn).transform(rows)[:, 0].std() < 2


def test_column_inside_one_bin_is_named():
    rng = np.random.default_rng(0)
    columns = {"year": rng.integers(2005, 2020, SIZE) * 1.0, "age": rng.uniform(20, 80, SIZE)}
    fields = [bounded("year", "integer", 0, 9999), bounded("age", "number", 0, 120)]
    _, generator = fit(fields, columns, (columns["age"] > 50).astype(int))
    assert named_columns(generator) == {"coarse_columns": ["year"]}


@pytest.mark.slow
@pytest.mark.parametrize("noise_multiplier", [0, 3.73])
def test_noise_in_unused_categories_and_missing_cells_is_not_sampled(noise_multiplier):
    rng = np.random.default_rng(0)
    used = rng.integers(10, size=SIZE)
    columns = {"code": np.array([f"c{i}" for i in used], object), "x": rng.normal(size=SIZE)}
    fields = [codes_field(1000), bounded("x", "number", -5, 5)]
    _, generator = fit(fields, columns, used % 2, noise_multiplier)
    assert generator.parameters["probs"][:, :10].sum(axis=1).mean() > 0.98
    drawn = generator.sample(4000, seed=0)
    # The others only get the floor that lets every declared category occur.
    assert np.isin(drawn.categories, columns["code"]).mean() == pytest.approx(2 / 3, abs=0.03)
    assert np.isnan(drawn.numbers).mean() < 0.01


@pytest.mark.parametrize(("rows_per_code", "is_resolved"), [(30, True), (2, False)])
def test_thousand_categories_are_learned_or_named(rows_per_code, is_resolved):
    indices = np.random.default_rng(0).permutation(1000 * rows_per_code) % 1000
    columns = {"code": np.array([f"c{index}" for index in indices], object)}
    rows, generator = fit([codes_field(1000)], columns, indices % 2)
    assert len(set(generator.sample(8000, seed=0).categories[:, 0])) > 950
    assert ("thin_columns" not in named_columns(generator)) == is_resolved
    if is_resolved:
        assert (generator.predict_proba(rows).argmax(axis=1) == indices % 2).mean() > 0.99


def test_text_column_is_named_once_however_many_words_are_thin():
    words = ["cough", "fever", "rash"]
    field = {"name": "note", "freeText": True, "vocabulary": words}
    notes = np.array([" ".join(words), "."] * 6, object)
    _, generator = fit([field], {"note": notes}, np.arange(12) % 2, noise_multiplier=50)
    assert named_columns(generator)["thin_columns"] == ["note"]


@pytest.mark.slow
def test_more_columns_than_rows_score_like_the_class_means():
    rng = np.random.default_rng(0)
    labels = np.arange(2150) % 2
    values = rng.normal(size=(2150, 250)) + 0.3 * labels[:, None]
    fields = [bounded(f"x{index}", "number", -5, 5) for index in range(250)]
    columns = {field["name"]: values[:150, index] for index, field in enumerate(fields)}
    _, generator = fit(fields, columns, labels[:150])
    risks = generator.predict_proba(TableRows.from_python(values[150:], "rows"))[:, 1]
    direction = (2 * labels[:150] - 1) @ values[:150]
    oracle = roc_auc_score(labels[150:], values[150:] @ direction)
    assert roc_auc_score(labels[150:], risks) > oracle - 0.1


@pytest.mark.slow
@pytest.mark.parametrize(("num_columns", "noise_multiplier"), [(20, 0), (100, 0), (100, 1)])
def test_few_rows_do_not_confine_a_column_to_the_bins_that_stand_out(num_columns, noise_multiplier):
    rng = np.random.default_rng(0)
    fields = [bounded(f"x{index}", "number", 1, 13) for index in range(num_columns)]
    columns = {field["name"]: rng.normal(7, 2, 90).clip(2, 12) for field in fields}
    rows, generator = fit(fields, columns, np.arange(90) % 2, noise_multiplier)
    drawn = generator.sample(2000, seed=0).numbers
    is_covered = (np.nanmin(drawn, 0) <= rows.numbers) & (rows.numbers <= np.nanmax(drawn, 0))
    assert is_covered.mean(axis=0).min() > 0.8


@pytest.mark.parametrize("is_one_hot", [False, True])
@pytest.mark.parametrize("noise_multiplier", [0, 0.01, 0.3, 3])
def test_rare_risky_category_is_not_exaggerated_at_any_noise(is_one_hot, noise_multiplier):
    rng = np.random.default_rng(0)
    codes = rng.choice(4, 10_000, p=[0.5, 0.33, 0.12, 0.05])
    risks = np.array([0.01, 0.03, 0.1, 0.3])[codes]
    labels = (rng.random(len(codes)) < risks).astype(int)
    fields = [codes_field(4)]
    columns = {"code": np.array([f"c{code}" for code in codes], object)}
    if is_one_hot:
        fields = [bounded(f"c{code}", "integer", 0, 1) for code in range(4)]
        columns = {f"c{code}": (codes == code).astype(float) for code in range(4)}
    rows, generator = fit(fields, columns, labels, noise_multiplier)
    assert log_loss(labels, generator.predict_proba(rows)) < log_loss(labels, risks) + 0.005

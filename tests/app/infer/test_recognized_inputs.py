"""What ``fit`` recognizes in its inputs, whatever their form."""

import numpy as np
import pandas as pd
import pytest
from PIL import Image

from fedkd.data.config import DataConfig, LabelsConfig
from fedkd.data.schema import DataSchema
from fedkd.data.split.corpus import load_corpus

SIZE = 120
RNG = np.random.default_rng(0)
GRADE = np.arange(SIZE) % 4
PIXELS = RNG.integers(0, 255, (SIZE, 4, 4), np.uint8)
FORMS = {"arrays": PIXELS / 255, "images": list(map(Image.fromarray, PIXELS))}
NAMES = ["none", "slight", "clear", "grave"]
ILL = GRADE % 2
OPINION = np.where(RNG.random(SIZE) < 0.85, ILL, 1 - ILL)
ANSWERS = np.array(["no", "yes"])


def halves(x, y):
    return [(x[:60], y[:60]), (x[60:], y[60:])]


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize(
    ("labels", "values"),
    [
        (
            pd.Categorical.from_codes(GRADE, NAMES, ordered=True),
            dict(zip(NAMES, range(4), strict=True)),
        ),
        ([f"{n + 1} stars" for n in GRADE], {f"{n} stars": n for n in (1, 2, 3, 4)}),
        (pd.Series(np.where(GRADE, GRADE, 99), name="stars"), {"1": 1, "2": 2, "3": 3}),
    ],
)
def test_arrays_and_images_keep_the_order_of_their_classes(dry_fit, form, labels, values):
    scenario, _ = dry_fit(halves(FORMS[form], labels), public=FORMS[form][:20])
    assert (scenario.labels.geometry, scenario.labels.values) == ("ordinal", values)


def test_sites_may_divide_a_range_of_classes_between_them(dry_fit):
    labels = np.arange(SIZE) // 12
    scenario, _ = dry_fit(halves(FORMS["arrays"], labels), public=FORMS["arrays"][:20])
    assert scenario.labels.geometry == "onehot" and not scenario.labels.bins


def test_a_quantity_beside_arrays_is_binned_without_its_codes(dry_fit):
    target = np.where(GRADE, RNG.uniform(0, 10, SIZE), 99)
    scenario, _ = dry_fit(halves(FORMS["arrays"], target), public=FORMS["arrays"][:20])
    assert len(scenario.labels.bins) == 4 and scenario.labels.bins[-1] <= 10


@pytest.mark.parametrize(
    ("name", "cells", "is_input"),
    [
        ("model_prediction", ANSWERS[OPINION], False),
        ("Annotator2", np.where(GRADE == 3, "", np.char.upper(ANSWERS[OPINION])), False),
        ("y_pred", OPINION, False),
        ("pred_proba", (OPINION + RNG.random(SIZE)) / 2, False),
        ("smoker", ANSWERS[OPINION], True),
        ("previous_label", ANSWERS[OPINION], True),
        ("pred", ANSWERS[GRADE // 2], True),  # prednisone
        ("predicted_volume", 3 * OPINION + RNG.random(SIZE), True),
    ],
)
def test_another_opinion_of_the_label_is_no_input(dry_fit, name, cells, is_input):
    rows = pd.DataFrame({"x": RNG.normal(size=SIZE), name: cells, "label": ANSWERS[ILL]})
    sites = [rows[:60], rows[60:]]
    scenario, _ = dry_fit(sites, "label")
    assert (name in DataSchema.read(scenario.data.schema_).names) == is_input
    if name == "y_pred":
        scenario, _ = dry_fit(sites, "label", overrides={"data.input_columns": ["x", name]})
        assert name in DataSchema.read(scenario.data.schema_).names


@pytest.mark.parametrize("marks", [(".,", ""), (".,", ",."), (" ,", ".,"), ("'.", ",.")])
@pytest.mark.parametrize("is_drafted", [False, True])
def test_each_file_has_its_own_notation_of_numbers(dry_fit, marks, is_drafted):
    rows = pd.DataFrame({"pay": RNG.uniform(0, 5000, 60).round(2), "steps": np.arange(60) * 101})
    files = ["north.csv", "south.csv"]
    for file, own in zip(files, marks, strict=True):
        table = str.maketrans(",.", own) if own else {ord(","): None}
        texts = rows.map(lambda number, table=table: f"{number:,}".translate(table))
        texts.assign(label=ILL[:60]).to_csv(file, sep=";", index=False)
    data = DataConfig(source=files, input_type="table", test_size=0)
    if is_drafted:
        scenario, notices = dry_fit(files, "label")
        assert "ambiguous_reading" not in [notice.code for notice in notices]
        data = data.model_copy(update={"schema_": scenario.data.schema_})
    inputs = load_corpus(data, LabelsConfig(), 0).splits["train"].inputs
    np.testing.assert_array_equal(inputs.numbers, np.tile(rows, (2, 1)))

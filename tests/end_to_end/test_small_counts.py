"""A default run without public data or DP, in which one site has three ill patients."""

import json
from collections.abc import Iterator

import numpy as np
import pandas as pd
import pytest
from flwr.app import ArrayRecord

from fedkd._utils.json_lines import read_rows
from fedkd.app.scenario.load import parse_scenario
from fedkd.calibration.validation import UNITS
from fedkd.federation._flower.serde import decode_content
from fedkd.generators import load_generator
from fedkd.metrics.additive import UNIT
from tests.end_to_end.small import Recorder, run
from tests.patients import PATIENT_SCHEMA, patients
from tests.wire import expand

NUM_ILL = 3
SIZES = {"private": 167, "test": 61}
TOLERANCE = 1e-3  # in patients
# These follow from the request or the settings, or count no patients.
UNRELATED = {"start", "stop", "epochs", "bytes", "count", "losses", "expected"}


def write_split(file, small_size: int, seed: int) -> None:
    """Write two ordinary sites, and one whose few ill patients look like all its others."""
    small = patients(small_size, seed).assign(site="a", outcome="well")
    small.loc[: NUM_ILL - 1, "outcome"] = "ill"
    others = patients(400, seed + 1).assign(site=["b", "c"] * 200)
    pd.concat([small, others]).to_csv(file, index=False)


@pytest.fixture(scope="module")
def traffic(tmp_path_factory):
    """The run directory, and the type and decoded fields of every reply of the small site."""
    root = tmp_path_factory.mktemp("counts")
    (root / "data").mkdir()
    write_split(root / "data/train.csv", SIZES["private"], 4)
    write_split(root / "data/test.csv", SIZES["test"], 2)
    (root / "schema.json").write_text(json.dumps(PATIENT_SCHEMA))
    data = {"source": str(root / "data"), "schema": str(root / "schema.json")}
    data |= {"input_type": "table", "label_column": "outcome", "domain_column": "site"}
    clients = {"count": 3, "partition": {"by": "domain"}, "evaluate_student": True}
    values = {"name": "counts", "data": data, "clients": clients}
    values["algorithm"] = {"rounds": 1}  # for both independent teachers and validation
    values |= {"method": [{"name": "cross-entropy"}], "run": {"output_dir": str(root / "runs")}}
    values["student"] = {"max_steps": 50}
    recorder = Recorder()
    folder = run(parse_scenario(values), tap=recorder)
    for name, size in SIZES.items():
        labels = read_rows(folder.client(0) / f"{name}.jsonl")["label"]
        assert np.bincount(labels).tolist() == [NUM_ILL, size - NUM_ILL]
    replies = [
        (kind, node, read(data)) for way, kind, node, data in recorder.messages if way == "up"
    ]
    (small,) = {node for _, node, fields in replies if fields.get("client") == "a"}
    return folder, [(kind, fields) for kind, node, fields in replies if node == small]


def read(data: bytes) -> dict:
    fields = {}
    for record in expand(decode_content(data)).values():
        is_arrays = isinstance(record, ArrayRecord)
        fields |= {name: value.numpy() if is_arrays else value for name, value in record.items()}
    return fields


def is_generator_statistic(kind: str, fields: dict) -> bool:
    return kind == "table_statistics" and "histograms" in fields


def summaries(fields: dict) -> Iterator[tuple[str, np.ndarray]]:
    """Yield each numeric field. Per-sample outputs and histograms count through their totals."""
    for name, value in fields.items():
        if name in UNRELATED or np.asarray(value).dtype.kind not in "iuf":
            continue
        array = np.asarray(value, np.float64)
        if name in ("probs", "log_odds"):
            yield name, array.mean(axis=0)
        elif name == "observed":
            yield name, array / UNITS
        else:
            yield name, array.sum(axis=1) if name == "risks" else array
    if "log_odds" in fields:
        mass = np.exp(fields["log_odds"].astype(np.float64)) @ fields["probs"]
        yield "probabilities weighted by the odds", mass / mass.sum()


def gives_the_count(values: np.ndarray) -> bool:
    """Read values as counts, fixed-point counts and shares, of the ill or of everyone else."""
    return any(
        np.isclose(values * factor, count, rtol=0, atol=TOLERANCE).any()
        for size in SIZES.values()
        for factor in (1, 1 / UNIT, size)
        for count in (NUM_ILL, size - NUM_ILL)
    )


@pytest.mark.slow
def test_no_field_gives_the_number_of_ill_patients(traffic):
    _, replies = traffic
    others = [fields for kind, fields in replies if not is_generator_statistic(kind, fields)]
    found = [pair for fields in others for pair in summaries(fields)]
    expected = {"num_samples", "class_prior", "accuracy", "classes", "risks", "observed"}
    assert expected <= dict(found).keys()
    assert not {name for name, values in found if gives_the_count(values)}


@pytest.mark.slow
def test_teacher_accuracy_does_not_count_its_errors(traffic):
    _, replies = traffic
    (metrics,) = (fields for kind, fields in replies if kind == "evaluate")
    num_correct = metrics["accuracy"] * metrics["num_samples"]
    assert abs(num_correct - round(num_correct)) > TOLERANCE


@pytest.mark.slow
def test_generator_statistic_does_not_give_the_number_of_ill_patients(traffic):
    folder, replies = traffic
    (fields,) = (fields for kind, fields in replies if is_generator_statistic(kind, fields))
    kind = load_generator(folder.generator.read_bytes()).kind
    generator = kind.fit({name: fields[name] for name in kind.shapes})
    assert not gives_the_count(generator.class_counts)

"""The server's labeled data are read, checked and profiled like a site's."""

import numpy as np
import pandas as pd
import pytest

import fedkd
from fedkd.app.binding.python_inputs import open_scenario
from fedkd.app.prepare.classifier_data import build_federation
from fedkd.app.prepare.deployed.classifier_setup import server_setup
from fedkd.data.types.table import to_data_schema
from fedkd.errors import ArgumentError, DataError
from tests.errors import raises

TABLE = {"data.input_type": "table", "data.label_column": "ill"}


def rows(seed, labels=(0, 1), ages=(30, 60), wards="ab"):
    rng = np.random.default_rng(seed)
    columns = {"age": rng.uniform(*ages, 60), "pulse": rng.uniform(50, 100, 60)}
    frame = pd.DataFrame(columns).round(1)
    return frame.assign(ward=rng.choice(list(wards), 60), ill=np.resize(labels, 60))


def prepared(settings, overrides=None):
    with open_scenario(settings, overrides) as scenario:
        return build_federation(scenario, 0)


class StoppedError(Exception):
    """Carries the data that ``fit`` was about to train on."""


def from_fit(sites, overrides):
    def stop(scenario, **_):
        raise StoppedError(build_federation(scenario, 0))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("fedkd.app.api.fit.simulate", stop)
        with pytest.raises(StoppedError) as caught:
            fedkd.fit(sites, "ill", overrides=overrides)
    return caught.value.args[0]


def from_run(sites, overrides):
    return prepared({"data.source": sites, **TABLE}, overrides)


@pytest.fixture(autouse=True)
def _in_temporary_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(("load", "error"), [(from_fit, ArgumentError), (from_run, DataError)])
@pytest.mark.parametrize(
    ("usual", "own"),
    [((0, 1), (1, 2)), ((0, 1), (-1, 1)), ((0, 1), ("yes",)), (("no", "yes"), ("N", "Y"))],
)
def test_another_coding_is_refused(load, error, usual, own):
    with raises(error, key="server.source", code="different_coding"):
        load([rows(0, usual), rows(1, usual)], {"server.source": rows(2, own)})


@pytest.mark.parametrize("load", [from_fit, from_run])
def test_classes_in_another_letter_case_are_the_same(load):
    sites = [rows(0, ("no", "yes")), rows(1, ("NO", "YES"))]
    data = load(sites, {"server.source": rows(2, ("no", "Yes"))})
    assert data.class_names == ("no", "yes") and data.server.samples.label.sum() == 30


def test_job_without_a_dataset_compares_the_coding_with_its_declared_classes():
    own = pd.DataFrame({"text": [f"text {n}" for n in range(20)], "label": [1, 2] * 10})
    job = {"run.backend": "remote", "clients.count": 3, "labels.keep": ["0", "1"]}
    with (
        open_scenario(job, {"server.source": own, "data.transfer.from": "synthetic"}) as scenario,
        raises(DataError, key="server.source", code="different_coding"),
    ):
        server_setup(scenario, 0)


@pytest.mark.parametrize("load", [from_fit, from_run])
@pytest.mark.parametrize(
    ("own", "remedy", "classes"),
    [
        (("no", "yes"), {"labels.rename": {"no": "0", "yes": "1"}}, "01"),
        ((2, 3), {"labels.keep": list("0123")}, "0123"),
    ],
)
def test_renaming_or_declaring_the_classes_resolves_the_refusal(load, own, remedy, classes):
    data = load([rows(0), rows(1)], {"server.source": rows(2, own), **remedy})
    assert data.class_names == tuple(classes)
    assert len(data.server.samples) == 60


@pytest.mark.slow
@pytest.mark.parametrize("load", [from_fit, from_run])
@pytest.mark.parametrize("form", ["frame", "pair", "file"])
def test_drafted_schema_covers_the_server(tmp_path, load, form):
    own = rows(2, ages=(60, 95), wards="c").assign(extra=np.arange(60) % 7)
    own.to_csv(file := tmp_path / "own.csv", index=False)
    source = {"frame": own, "pair": (own.drop(columns="ill"), own.ill), "file": file}[form]
    data = load([rows(0), rows(1)], {"server": {"source": source}})
    schema = to_data_schema(data.server.train.inputs.schema)
    assert list(schema.names) == ["age", "pulse", "ward"]
    assert set(schema["ward"].levels) >= set("abc")
    assert schema["age"].constraints.maximum > 90


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["texts", "array"])
def test_server_takes_the_unnamed_pairs_that_sites_do(kind):
    def pair(seed):
        frame = rows(seed)
        texts = [f"note {n} of site {seed}" for n in range(60)]
        return texts if kind == "texts" else frame[["age", "pulse"]].to_numpy(), list(frame.ill)

    data = from_fit([pair(0), pair(1)], {"server.source": pair(2)})
    assert np.bincount(data.server.samples.label).tolist() == [30, 30]


def test_other_units_at_the_server_are_reported():
    data = from_run([rows(0), rows(1)], {"server.source": rows(2, ages=(360, 720))})
    assert "different_units" in [warning.code for warning in data.warnings]


@pytest.mark.parametrize("labels", [(0, 1), (1, 0)])
def test_conflicting_labels_at_the_server_are_reported(labels):
    def notes(site, labels=(0, 1)):
        texts = [f"note {n} of site {site}" for n in range(30)]
        return pd.DataFrame({"text": texts, "label": labels * 15})

    own = pd.concat([notes(2), notes(2, labels)], ignore_index=True)
    data = prepared({"data.source": [notes(0), notes(1)]}, {"server.source": own})
    assert ("conflicting_labels" in [w.code for w in data.warnings]) == (labels == (1, 0))

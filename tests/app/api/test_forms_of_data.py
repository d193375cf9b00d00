"""Every entry point reads the same forms of data, and refuses the same malformed ones."""

from pathlib import Path

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
import torch
from scipy.sparse import csr_matrix

import fedkd
from fedkd.app.prepare.classifier_data import build_federation
from fedkd.data.readers import files
from fedkd.data.types.python_samples import select_samples
from fedkd.data.types.spec import InputSpec
from fedkd.data.types.text import TextPairs, Texts
from fedkd.errors import StructuredError
from tests.errors import raises

SIZE = 160
RNG = np.random.default_rng(0)
Y = np.arange(SIZE) % 2
X = RNG.normal(size=(SIZE, 4)) + 3 * Y[:, None]
WORDS = ["red", "green", "blue", "small", "large", "quick", "slow", "film", "plot", "actor"]
TEXTS = [" ".join([*RNG.choice(WORDS, 6), "good" if label else "bad"]) for label in Y]
FRAME = pd.DataFrame(X, columns=list("abcd"))
WARDS = [f"{'north' if label else 'south'}{RNG.integers(3)}" for label in Y]
BRIEF = {"run.baselines": False, "data.transfer.max_samples": 300, "algorithm.rounds": 1}


def with_first(values, value):
    changed = values.copy()
    changed[0] = value
    return changed


FORMS = {
    "array": (X, "table"),
    "lists": (X.tolist(), "table"),
    "list of vectors": (list(X), "table"),
    "tensor": (torch.tensor(X), "table"),
    "array with infinity": (with_first(X, [np.inf, 0, 0, 0]), "table"),
    "frame": (FRAME, "table"),
    "dicts": (FRAME.to_dict("records"), "table"),
    "number and category": (pd.DataFrame({"age": X[:, 0], "ward": WARDS}), "table"),
    "two categories": (pd.DataFrame({"ward": WARDS, "drug": RNG.choice(WORDS, SIZE)}), "table"),
    "texts": (TEXTS, "text"),
    "texts with None": (with_first(TEXTS, None), "text"),
    "texts with a number": (with_first(TEXTS, 42), "text"),
    "series of texts": (pd.Series(TEXTS), "text"),
    "column of texts": (pd.DataFrame({"review": TEXTS}), "text"),
    "pairs": (list(zip(TEXTS, TEXTS[::-1], strict=True)), "pair"),
}


@pytest.fixture(autouse=True)
def _in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


class NotRunError(Exception):
    pass


def halves(samples, labels=Y):
    rows = getattr(samples, "iloc", samples)
    return [(rows[part], labels[part]) for part in (slice(SIZE // 2), slice(SIZE // 2, None))]


def read_by(function, *arguments):
    """Return the training samples of the federation that ``fit`` or ``run`` would simulate."""

    def stop(scenario, **_):
        raise NotRunError(build_federation(scenario, 0).clients[0].train.inputs)

    with pytest.MonkeyPatch.context() as patch, pytest.raises(NotRunError) as stopped:
        patch.setattr("fedkd.app.run.runner.run_scenario", stop)
        function(*arguments)
    return stopped.value.args[0]


@pytest.mark.parametrize("form", FORMS)
def test_fit_and_run_read_the_same_type_and_rows(form):
    samples, input_type = FORMS[form]
    by_fit = read_by(fedkd.fit, halves(samples))
    by_run = read_by(fedkd.run, {"data": {"source": halves(samples)}})
    assert by_fit.name == by_run.name == input_type
    assert by_fit.schema.get("columns") == by_run.schema.get("columns")
    assert len(by_fit) == pytest.approx(0.4 * SIZE, abs=8)
    assert len(by_run) == pytest.approx(0.4 * SIZE, abs=8)


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize("form", FORMS)
def test_student_of_run_predicts_from_the_form_that_it_was_trained_on(form, blank_charts):
    samples, input_type = FORMS[form]
    student = fedkd.run({"data": {"source": (samples, Y)}, "clients.count": 2}, BRIEF).student
    assert student.spec.input_type == input_type
    assert student.score(samples, Y) > 0.9


@pytest.mark.parametrize("form", sorted(FORMS.keys() - {"array with infinity"}))
def test_distill_reads_the_same_type(form):
    samples, input_type = FORMS[form]
    student = fedkd.distill([np.eye(2)[Y]], samples, class_names=[0, 1], epochs=1, progress=False)
    assert student.spec.input_type == input_type
    assert student.predict_proba(samples).shape == (SIZE, 2)


def test_table_with_a_label_column_needs_no_input_type_in_run():
    rows = FRAME.assign(label=Y, name=[f"Pat {index}x" for index in range(SIZE)])
    scenario = fedkd.plan({"data": {"source": rows}, "clients.count": 2}).scenario
    assert scenario.data.input_columns == tuple("abcd")
    assert pd.read_parquet(Path(scenario.data.source, "train.parquet")).name.count() == 0


DOORS = {
    "sites[0]": lambda samples: fedkd.fit([(samples, Y), (X, Y)]),
    "data.source": lambda samples: fedkd.plan({"data": {"source": (samples, Y)}}),
    "transfer": lambda samples: fedkd.distill([np.eye(2)[Y]], samples, class_names=[0, 1]),
    "inputs": lambda samples: InputSpec("table").read(samples, "inputs"),
}
MALFORMED = {
    "sparse": csr_matrix(X),
    "set": set(TEXTS),
    "uneven vectors": with_first(list(X), X[0, :3]),
}


@pytest.mark.parametrize("form", MALFORMED)
def test_every_entry_point_refuses_malformed_samples_alike_and_names_its_argument(form):
    messages = set()
    for key, door in DOORS.items():
        with pytest.raises((ValueError, TypeError, StructuredError)) as refusal:
            door(MALFORMED[form])
        assert key in str(refusal.value)
        assert not any(text in str(refusal.value) for text in TEXTS)
        messages.add(str(refusal.value).replace(key, "").replace("`", ""))
    assert len(messages) == 1


@pytest.mark.parametrize("key", ["sites[1]", "data.source"])
def test_labels_with_the_same_index_in_another_order_are_refused(key):
    shuffled = (FRAME, pd.Series(Y).sample(frac=1, random_state=0))
    with raises(ValueError, key=key, code="reordered_labels"):
        if key == "data.source":
            fedkd.plan({"data": {"source": shuffled}})
        else:
            fedkd.fit([(FRAME, pd.Series(Y)), shuffled])


def test_fit_writes_each_site_once_with_only_its_used_columns_and_reads_it_once(monkeypatch):
    from fedkd.data.objects import snapshots

    written, read = [], []
    write_secret, read_file = snapshots.write_secret, files._read_file

    def write(path, data):
        write_secret(path, data)
        if path.suffix == ".parquet":
            written.append(pd.read_parquet(path).email.count())

    monkeypatch.setattr(snapshots, "write_secret", write)
    monkeypatch.setattr(files, "_read_file", lambda *a: read.append(a[0]) or read_file(*a))
    rows = FRAME.assign(label=Y, email=[f"p{index}@example.org" for index in range(SIZE)])
    read_by(fedkd.fit, [rows[:80], rows[80:]])
    assert written == [0, 0]
    assert len(read) == len(set(read)) == 2


@pytest.mark.parametrize("column", [pa.array, lambda texts: dict(zip((7, 3), texts, strict=True))])
def test_column_may_be_an_arrow_array_or_have_an_index(column):
    texts = ["late goal", "new loan"]
    assert select_samples({"text": column(texts)}, ["text"], "inputs") == {"text": texts}


def test_columns_of_different_lengths_are_refused():
    with raises(ValueError, mentions="differ in length"):
        select_samples({"age": [1, 2], "sex": [0]}, ["age", "sex"], "inputs")


@pytest.mark.parametrize("kind", [Texts, TextPairs])
def test_error_for_another_type_shows_no_private_text(kind):
    with pytest.raises(TypeError) as caught:
        kind.from_python([[b"Ann is ill"]], "inputs")
    assert "inputs[0]" in str(caught.value) and "Ann" not in str(caught.value)

"""Saved students with mutated files. As a script, it loads many and must neither crash nor hang."""

import io
import json
import random
import resource
import shutil
import sys
import warnings
from collections import Counter
from pathlib import Path
from zipfile import ZipFile

import numpy as np

from fedkd.data.types.spec import InputSpec
from fedkd.data.types.table import TableRows
from fedkd.errors import ModelError
from fedkd.models.saved_classifier import load_classifier
from fedkd.models.tabular.estimator import ESTIMATORS, SklearnModel
from fedkd.models.training.trainer import predict_proba

ESTIMATOR_FILE = "estimator.skops"
CLASSES = ["a", "b", "c"]
_VALUES = np.random.default_rng(0).normal(size=(2, 60))
ROWS = TableRows.from_columns({"x": _VALUES[0], "y": _VALUES[1]}, "rows", None)
LABEL = np.digitize(_VALUES.sum(axis=0), [-0.5, 0.5])
EXTREMES = (-(2**31), -2, -1, 0, 1, 2, 3, 255, 2**16, 2**31 - 1, 2**40)
_FEW_TREES = {"n_estimators": 2, "max_iter": 2}
_MAX_CPU_SECONDS = 120
_MAX_GROWTH_KB = 500_000


def fit_estimator(name, label=LABEL, **params):
    """Return a small fitted teacher of the given scikit-learn type."""
    known = ESTIMATORS[name]().get_params()
    few = {key: value for key, value in _FEW_TREES.items() if key in known}
    model = SklearnModel(estimator=name, params=few | params)
    return model.fit(ROWS, label, len(CLASSES), public=ROWS, seed=0)


def save(model, folder):
    model.save(folder, CLASSES)
    InputSpec.of(ROWS).save(folder)
    return folder


def read_archive(folder):
    """Return the schema of a saved estimator, and its arrays' bytes by name."""
    with ZipFile(folder / ESTIMATOR_FILE) as archive:
        members = {name: archive.read(name) for name in archive.namelist()}
    return json.loads(members.pop("schema.json")), members


def write_archive(folder, schema, members, compression=0):
    with ZipFile(folder / ESTIMATOR_FILE, "w", compression) as archive:
        for name, data in {"schema.json": json.dumps(schema), **members}.items():
            archive.writestr(name, data)


def nodes(value):
    """Yield every node of a skops schema."""
    if isinstance(value, dict):
        if "__loader__" in value:
            yield value
        value = list(value.values())
    for child in value if isinstance(value, list) else ():
        yield from nodes(child)


def _mutate_array(data, rng):
    array = np.atleast_1d(np.load(io.BytesIO(data))).copy()
    if rng.random() < 0.3 or not array.size:
        array = rng.choice([array[:0], array[:-1], array[None], array.T, np.repeat(array, 2, -1)])
    else:
        cells = array[rng.choice(array.dtype.names)] if array.dtype.names else array
        cells.flat[rng.randrange(cells.size)] = np.array(rng.choice(EXTREMES)).astype(cells.dtype)
    stream = io.BytesIO()
    np.save(stream, array)
    return stream.getvalue()


def _mutate(folder, rng):
    schema, members = read_archive(folder)
    found = list(nodes(schema))
    choice = rng.random()
    if choice < 0.5:
        name = rng.choice([node["file"] for node in found if "file" in node])
        members[name] = _mutate_array(members[name], rng)
    elif choice < 0.85:
        numbers = [n for n in found if n["__loader__"] == "JsonNode" and n["content"][0] != '"']
        node = rng.choice(numbers)
        node.update(content=json.dumps(rng.choice([*EXTREMES, None, True])), __id__=1)
    else:
        target = rng.choice(found[1:])
        other = json.loads(json.dumps(rng.choice(found[1:])))
        target.clear()
        target.update(other)
    write_archive(folder, schema, members)


def fuzz(root, count):
    """Load and use ``count`` mutants of each estimator, and count those that are refused."""
    outcomes = Counter()
    for name in ESTIMATORS:
        original = save(fit_estimator(name), root / name)
        for seed in range(count):
            folder = shutil.copytree(original, root / "mutant", dirs_exist_ok=True)
            _mutate(folder, random.Random(f"{name} {seed}"))
            print(name, seed, file=sys.stderr, flush=True)  # The last line names a crash.
            try:
                model = load_classifier(folder)
            except ModelError:
                outcomes["refused"] += 1
                continue
            assert predict_proba(model, ROWS).shape == (len(ROWS), len(CLASSES))
            outcomes["loaded"] += 1
    return outcomes


if __name__ == "__main__":
    warnings.simplefilter("ignore")
    resource.setrlimit(resource.RLIMIT_CPU, (_MAX_CPU_SECONDS, _MAX_CPU_SECONDS))
    before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    print(json.dumps(fuzz(Path(sys.argv[1]), int(sys.argv[2]))))
    assert resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before < _MAX_GROWTH_KB

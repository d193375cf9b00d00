"""The archives of stored data, and what both their writer and their tests need to open them."""

import json
import tarfile
from dataclasses import asdict
from pathlib import Path

import numpy as np
import pandas as pd
from sklearn.compose import make_column_transformer
from sklearn.linear_model import LogisticRegression
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import PolynomialFeatures, StandardScaler
from torch import nn
from typer.testing import CliRunner

import fedkd
from fedkd.app.cli.app import app
from fedkd.federation.ancestors import read_ancestors
from fedkd.federation.run_lookup import seed_guarantee
from fedkd.results.parent_scores import read_parent_scores
from fedkd.students.parent.experience import Experience
from tests.patients import PATIENT_SCHEMA

HERE = Path(__file__).parent
RELEASES = sorted(file.parent.name for file in HERE.glob("*/students.json"))
# The arguments of a small update with DP, whose sites may add classes.
UPDATE = {
    "schema": {"fields": PATIENT_SCHEMA["fields"][:-1]},
    "student": {"model": "mlp", "hidden_sizes": [8], "epochs": 3},
    "algorithm": {"rounds": 2},
}


def stored_network(num_features, num_classes):
    return nn.Sequential(nn.Linear(num_features, 4), nn.Tanh(), nn.Linear(4, num_classes))


def stored_signal_network(num_classes):
    return nn.Sequential(nn.Conv1d(2, 2, 3), nn.Flatten(), nn.Linear(28, num_classes))


def stored_pipeline():
    scaled = make_column_transformer((StandardScaler(), ["age", "glucose", "smoker"]))
    return make_pipeline(scaled, PolynomialFeatures(), LogisticRegression(C=100))


def register_own_code():
    """Register the user's code that some stored models name."""
    fedkd.register(stored_network)
    fedkd.register(stored_signal_network)
    fedkd.register(stored_pipeline, "stored_pipeline")


def unpack(release, part, folder):
    """Extract one archive into ``folder``, with its permissions."""
    with tarfile.open(HERE / release / f"{part}.tar.xz") as archive:
        archive.extractall(folder, filter="tar")
    return folder


def expected(release, part):
    """Return what the release itself computed from one archive."""
    return json.loads((HERE / release / f"{part}.json").read_text("utf-8"))


def cases(part, section):
    """Return each release and name in a section of the expected values, if the release has it."""
    releases = [release for release in RELEASES if (HERE / release / f"{part}.json").is_file()]
    return [(r, name) for r in releases for name in expected(r, part).get(section, ())]


def read_inputs(folder, kind):
    """Return the samples of one kind in an unpacked archive, as a user would pass them."""
    values = json.loads((folder / "inputs.json").read_text("utf-8"))[kind]
    readers = {
        "table": pd.DataFrame,
        "exported": pd.DataFrame,
        "reviews": pd.DataFrame,
        "texts": list,
        "pairs": lambda rows: list(map(tuple, rows)),
        "images": lambda rows: np.array(rows, np.uint8),
        "vectors": np.array,
        "signals": lambda rows: np.array(rows, np.float32),
    }
    return readers[kind](values)


def outputs(model, inputs):
    """Return all that a user reads from a student or topic model, as JSON values."""
    result = {
        "classes": model.classes_.tolist(),
        "probabilities": model.predict_proba(inputs).round(7).tolist(),
        "decisions": model.predict(inputs).tolist(),
    }
    if getattr(model, "bins", None) is not None:
        result["expected_values"] = model.predict_expected(inputs).round(7).tolist()
    return result


def lineage(seed):
    """Return what a run with a parent knows about the students before it, as JSON values."""
    return {
        "epsilon": seed_guarantee(seed).epsilon,
        "ancestor_sizes": [ancestor.num_samples for ancestor in read_ancestors(seed)],
        "experience": asdict(Experience.load(seed.main_student)),
        "comparison": [asdict(score) for score in read_parent_scores([seed])],
    }


def command(*arguments, exit_code=0):
    """Run the command line in this process, and return its standard output."""
    result = CliRunner().invoke(app, list(map(str, arguments)), catch_exceptions=False)
    assert result.exit_code == exit_code, result.output
    return result.stdout


def spending(folder):
    """Return the privacy budget that a stopped server or client reports."""
    return json.loads(command("deploy", "status", folder, "--json", exit_code=3))["privacy"]

"""Test scores of fedkd's default student, and of scikit-learn models on the pooled data."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
from sklearn.compose import make_column_transformer
from sklearn.ensemble import HistGradientBoostingClassifier
from sklearn.feature_extraction.text import TfidfVectorizer
from sklearn.impute import SimpleImputer
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import accuracy_score, log_loss, roc_auc_score
from sklearn.model_selection import GridSearchCV, KFold
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder, StandardScaler

from benchmarks.evidence import Record
from benchmarks.quality.full.supervised import PooledData
from fedkd._utils.arrays import FloatArray, Int64Array
from fedkd._utils.cache.stages import shared_cache_dir
from fedkd._utils.runtime import use_runtime
from fedkd.app.experiment.results import find_student_dir
from fedkd.app.experiment.runner import open_engine, run_seed
from fedkd.app.report.results import read_result
from fedkd.app.scenario.config import Scenario
from fedkd.app.tasks.task_type import get_task
from fedkd.data.server_config import GENERATOR_BASELINE
from fedkd.data.types.table import TableRows
from fedkd.federation.public_facts import generator_features

METRICS = ("accuracy", "nll", "auroc", "predicted_observed")
INVERSE_PENALTIES = (0.03, 1.0, 30.0)  # scikit-learn's C, selected by cross-validation


def score(probs: FloatArray, y_true: Int64Array) -> Record:
    """Return :data:`METRICS` for probabilities of shape (num_samples, num_classes).

    The AUROC is the mean over classes against the rest. Predicted/observed is for the class that is
    rarest in ``y_true``.
    """
    probs = probs.astype(np.float64) / probs.sum(axis=1, keepdims=True, dtype=np.float64)
    classes, counts = np.unique(y_true, return_counts=True)
    values = (
        accuracy_score(y_true, probs.argmax(axis=1)),
        log_loss(y_true, probs, labels=range(probs.shape[1])),
        np.mean([roc_auc_score(y_true == label, probs[:, label]) for label in classes]),
        probs[:, classes[counts.argmin()]].sum() / counts.min(),
    )
    return {name: round(float(value), 4) for name, value in zip(METRICS, values, strict=True)}


def score_fedkd(scenario: Scenario) -> Record:
    """Run a scenario's only seed, and score its student, student 0 and the statistics alone."""
    task = get_task(scenario)
    task.check(scenario)
    test = PooledData.of(scenario).test
    with use_runtime(scenario.run), open_engine(scenario) as grid_for:
        result = read_result(run_seed(scenario, scenario.seeds[0], grid_for))
    student = task.load_student(find_student_dir(result.folder.root, None))
    statistics = result.baselines[GENERATOR_BASELINE]
    key, metrics = next(iter(result.methods.items()))
    ece = {"ece": round(metrics["ece"], 4)}
    record = {
        "student": score(student.output_probabilities(test.inputs), test.label) | ece,
        "statistics": _rounded(statistics),
    }
    if result.rounds:
        record |= {"student_0": _rounded(result.rounds[0]["students"][key])}
    up, down = result.training_bytes
    return record | {"num_rounds": result.num_rounds, "up": up, "down": down}


def _rounded(metrics: Mapping[str, float]) -> Record:
    names = ("accuracy", "nll", "auroc", "ece")  # A run has the AUROC of two classes only.
    return {name: round(metrics[name], 4) for name in names if metrics.get(name) is not None}


def score_pooled(scenario: Scenario) -> Record:
    """Score logistic regression, and for tables boosted trees, trained on all clients' samples."""
    data = PooledData.of(scenario)
    x_train, x_test = _features(data)
    folds = KFold(3, shuffle=True, random_state=0)
    logistic = LogisticRegression(max_iter=300)
    models = {
        "logistic": GridSearchCV(
            logistic, {"C": INVERSE_PENALTIES}, scoring="neg_log_loss", cv=folds
        )
    }
    if isinstance(data.train.inputs, TableRows):
        models["boosting"] = HistGradientBoostingClassifier(
            l2_regularization=1, early_stopping=True, random_state=0
        )
    return {
        name: score(model.fit(x_train, data.train.label).predict_proba(x_test), data.test.label)
        for name, model in models.items()
    }


def _features(data: PooledData) -> tuple[Any, Any]:
    """Return standardized columns, a frozen encoder's embeddings or TF-IDF, for both splits."""
    splits = [data.train.inputs, data.test.inputs]
    scenario = data.scenario
    if scenario.student.model == "encoder":
        cache = shared_cache_dir(scenario.run.output_dir)
        train, test = (generator_features(scenario.plan, x, x, cache) for x in splits)
        return train, test
    if isinstance(splits[0], TableRows):
        numbers = make_pipeline(SimpleImputer(add_indicator=True), StandardScaler())
        encoder = make_column_transformer(
            (numbers, list(range(len(splits[0].numeric)))),
            remainder=OneHotEncoder(handle_unknown="ignore", sparse_output=False),
        )
        train, test = (np.hstack([rows.numbers, rows.categories]) for rows in splits)
    else:
        encoder = TfidfVectorizer(ngram_range=(1, 2), min_df=2, sublinear_tf=True)
        train, test = map(list, splits)
    return encoder.fit_transform(train), encoder.transform(test)

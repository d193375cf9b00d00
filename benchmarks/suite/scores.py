"""Test scores of fedkd's default student, and of scikit-learn models on the pooled data."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import fmean
from typing import Any

import numpy as np
from sklearn.compose import make_column_transformer
from sklearn.ensemble import HistGradientBoostingClassifier, RandomForestClassifier
from sklearn.feature_extraction.text import TfidfVectorizer
from sklearn.impute import SimpleImputer
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import accuracy_score, log_loss, roc_auc_score
from sklearn.model_selection import GridSearchCV, KFold, StratifiedKFold
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder, StandardScaler

from benchmarks.evidence import Record
from fedkd import load_student
from fedkd._utils.arrays import FloatArray, Int64Array
from fedkd._utils.compute_settings import use_runtime
from fedkd.app.prepare.classifier_data import split_data
from fedkd.app.run.runner import open_engine, run_seed
from fedkd.app.run.task_type import get_task
from fedkd.app.scenario.config import Scenario
from fedkd.cache.stages import shared_cache_dir
from fedkd.data.samples import Samples, concat_datasets
from fedkd.data.server_config import GENERATOR_BASELINE
from fedkd.data.types.table import TableRows
from fedkd.federation.public_facts import generator_features
from fedkd.metrics.calibration import expected_calibration_error
from fedkd.models import parse_model
from fedkd.models.base import Classifier, TrainableModel
from fedkd.models.tabular.estimator import adapt_penalty
from fedkd.pipeline.student import student_seed
from fedkd.results.seed_result import read_result

METRICS = ("accuracy", "nll", "auroc", "predicted_observed")
INVERSE_PENALTIES = (0.03, 1.0, 30.0)  # scikit-learn's C, selected by cross-validation
TREE_SIZES = (4, 12, 31)  # numbers of leaves, selected likewise
NUM_FOLDS = 3


@dataclass(frozen=True)
class PooledData:
    """All clients' samples in one seed of a scenario. Their ``domain`` is the client's index."""

    scenario: Scenario
    train: Samples
    test: Samples
    num_classes: int

    @classmethod
    def of(cls, scenario: Scenario) -> PooledData:
        """Partition the data as a run of the scenario's only seed does."""
        (seed,) = scenario.seeds
        federation = split_data(scenario, seed)
        clients = federation.clients
        return cls(
            scenario,
            train=_pool([client.train for client in clients]),
            test=_pool([client.test for client in clients]),
            num_classes=len(federation.class_names),
        )

    @property
    def seed(self) -> int:
        """The seed of the scenario's students."""
        return student_seed(self.scenario.seeds[0])

    def build_student(self) -> tuple[Classifier, TrainableModel]:
        """Return the scenario's untrained student and its training settings."""
        settings = parse_model(self.scenario.student, "student")
        inputs = self.train.inputs
        model = settings.build(
            self.num_classes,
            seed=self.seed,
            public_inputs=inputs,
            fit_inputs=inputs,
            cache_dir=shared_cache_dir(self.scenario.run.output_dir),
        )
        return model, settings

    def score(self, probs: FloatArray) -> Record:
        """Return the metrics of test probabilities of shape (num_samples, num_classes)."""
        ece = expected_calibration_error(probs, self.test.label)
        return score(probs, self.test.label) | {"ece": round(float(ece), 4)}

    def score_sites(self, probs: FloatArray) -> Record:
        """Return :meth:`score` as "student", and each site's own log loss as "sites"."""
        sites = owners(self.test)
        true_probs = probs[np.arange(len(probs)), self.test.label]
        losses = -np.log(true_probs.clip(np.finfo(float).eps))
        by_site = {str(s): round(float(losses[sites == s].mean()), 4) for s in np.unique(sites)}
        return {"student": self.score(probs), "sites": by_site}


def owners(samples: Samples) -> Int64Array:
    """Return the index of each pooled sample's client, shape (num_samples,)."""
    return np.array(samples.domain, np.int64)


def _pool(parts: list[Samples]) -> Samples:
    domain = tuple(str(index) for index, part in enumerate(parts) for _ in range(len(part)))
    return replace(concat_datasets(parts), domain=domain)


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


def score_sites_and_mean(
    site_probs: Sequence[FloatArray], sizes: Sequence[int], y_true: Int64Array
) -> Record:
    """Return the sites' mean :func:`score` as "alone", and that of their mean prediction as "mean".

    Args:
        site_probs: Each site's probabilities on one test set, shape (num_samples, num_classes).
        sizes: The sites' numbers of training samples, which weight the mean prediction.
        y_true: The test labels, shape (num_samples,).
    """
    alone = [score(probs, y_true) for probs in site_probs]
    return {
        "alone": {name: round(fmean(scores[name] for scores in alone), 4) for name in METRICS},
        "mean": score(np.average(site_probs, axis=0, weights=sizes), y_true),
    }


def score_fedkd(scenario: Scenario) -> Record:
    """Run a scenario's only seed, and score its student, student 0 and the statistics alone."""
    task = get_task(scenario)
    task.check(scenario)
    test = PooledData.of(scenario).test
    with use_runtime(scenario.run), open_engine(scenario) as grid_for:
        result = read_result(run_seed(scenario, scenario.seeds[0], grid_for))
    student = load_student(result.folder.root)
    statistics = result.baselines.get(GENERATOR_BASELINE, {})  # Public samples need no generator.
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
    models = {"logistic": _tuned_logistic_regression()}
    if isinstance(data.train.inputs, TableRows):
        models["boosting"] = HistGradientBoostingClassifier(
            l2_regularization=1, early_stopping=True, random_state=0
        )
    return {
        name: score(model.fit(x_train, data.train.label).predict_proba(x_test), data.test.label)
        for name, model in models.items()
    }


def score_pooled_with_site(scenario: Scenario) -> Record:
    """Score a model of all rows of a table, which gets each row's site as another column.

    It is the mean of a tuned logistic regression and tuned boosted trees. It shows how many sites
    would seem to gain if they could simply share their rows.
    """
    data = PooledData.of(scenario)
    one_hot = np.eye(scenario.clients.count)
    x_train, x_test = (
        np.hstack([features, one_hot[owners(split)]])
        for features, split in zip(_features(data), (data.train, data.test), strict=True)
    )
    trees = GridSearchCV(
        HistGradientBoostingClassifier(l2_regularization=1, early_stopping=True, random_state=0),
        {"max_leaf_nodes": TREE_SIZES},
        scoring="neg_log_loss",
        cv=KFold(NUM_FOLDS, shuffle=True, random_state=0),
    )
    models = (_tuned_logistic_regression(), trees)
    probs = [model.fit(x_train, data.train.label).predict_proba(x_test) for model in models]
    return data.score_sites(np.mean(probs, axis=0))


def score_alone(scenario: Scenario) -> Record:
    """Score each site's own model on its own test samples, all taken together."""
    data = PooledData.of(scenario)
    probs = np.empty((len(data.test), data.num_classes))
    for site in np.unique(owners(data.test)):
        train, test = (np.flatnonzero(owners(split) == site) for split in (data.train, data.test))
        own = replace(data, train=data.train.select(train), test=data.test.select(test))
        probs[test] = _predict_alone(own)
    return data.score_sites(probs)


def _predict_alone(site: PooledData) -> FloatArray:
    """Return one site's test probabilities, shape (num_samples, num_classes).

    The model is a tuned logistic regression. For a table, it is averaged with a random forest,
    because fedkd's client models can be nonlinear too.

    A class that the site has never seen gets its add-one rate, which keeps the log loss finite.
    """
    labels = site.train.label
    seen, counts = np.unique(labels, return_counts=True)
    unseen_rate = 1 / (len(labels) + site.num_classes)
    probs = np.full((len(site.test), site.num_classes), unseen_rate)
    probs[:, seen] = 1 - unseen_rate * (site.num_classes - len(seen))
    if len(seen) > 1:
        model = _tuned_logistic_regression(StratifiedKFold)
        if counts.min() < NUM_FOLDS:  # Some fold would lack a class.
            model = model.estimator
        x_train, x_test = _features(site)
        models = [model]
        if isinstance(site.train.inputs, TableRows):
            models.append(RandomForestClassifier(random_state=0))
        predictions = [each.fit(x_train, labels).predict_proba(x_test) for each in models]
        probs[:, seen] *= np.mean(predictions, axis=0)
    return probs


def _tuned_logistic_regression(splitter: type = KFold) -> GridSearchCV:
    folds = splitter(NUM_FOLDS, shuffle=True, random_state=0)
    logistic = LogisticRegression(max_iter=300)
    penalties = [adapt_penalty(logistic, {"C": c}) for c in INVERSE_PENALTIES]
    grid = {name: [penalty[name] for penalty in penalties] for name in penalties[0]}
    return GridSearchCV(logistic, grid, scoring="neg_log_loss", cv=folds)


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

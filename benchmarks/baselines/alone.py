"""Score a site alone, by the one definition that every table of the benchmark uses.

Of a table's two variants, the one with the lower test log loss counts. Choosing on test data
flatters the baseline, and never fedkd.
"""

from collections.abc import Sequence
from functools import partial
from statistics import fmean

import numpy as np
import pandas as pd

from benchmarks.baselines.tables import predict_table
from benchmarks.baselines.texts import predict_texts
from benchmarks.evidence import Record
from benchmarks.suite.federations import Federation
from benchmarks.suite.scores import PooledData, owners, score
from fedkd.data.samples import Samples


def score_baselines(data: Federation) -> Record:
    """Score the baselines of a federation on its whole test set.

    Returns:
        The sites' mean score as "alone", the score of their mean prediction as "mean", and that of
        the same kind of model on all rows as "pooled".
    """
    if list(data.test.columns.drop("label")) == list(data.texts):
        predictions = [probs[None] for probs in predict_texts(data)]
    else:
        tables = (*data.sites, pd.concat(data.sites))
        predictions = [predict_table(t, data.test, data.num_classes, data.texts) for t in tables]
    test = partial(score, y_true=data.test["label"].to_numpy(), positions=data.positions)
    sizes = list(map(len, data.sites))
    variants = [
        {
            "alone": _mean(list(map(test, own))),
            "mean": test(np.average(own, axis=0, weights=sizes)),
            "pooled": test(pooled),
        }
        for *own, pooled in zip(*predictions, strict=True)
    ]
    return {
        name: min((variant[name] for variant in variants), key=lambda scores: scores["nll"])
        for name in variants[0]
    }


def score_own_rows(data: PooledData) -> Record:
    """Score each site's own model of a table on that site's test rows, all taken together."""
    train, test = _frame(data.train), _frame(data.test)
    variants = np.empty((2, len(test), data.num_classes))
    for site in np.unique(owners(data.test)):
        rows = train[owners(data.train) == site].sample(frac=1, random_state=0)
        is_own = owners(data.test) == site
        variants[:, is_own] = predict_table(rows, test[is_own], data.num_classes)
    return min(map(data.score_sites, variants), key=lambda record: record["student"]["nll"])


def _mean(scores: Sequence[Record]) -> Record:
    return {name: round(fmean(each[name] for each in scores), 4) for name in scores[0]}


def _frame(samples: Samples) -> pd.DataFrame:
    numbers = pd.DataFrame(samples.inputs.numbers).add_prefix("number")
    categories = pd.DataFrame(samples.inputs.categories).astype(str).add_prefix("category")
    return pd.concat([numbers, categories], axis=1).assign(label=samples.label)

"""Multi-label classification, by two reductions to the one class per row that fedkd predicts.

Each site is a DataFrame with its inputs, which may be texts, and one column of 0 and 1 per label.
Run this file to compare both reductions on made-up data. Nothing is downloaded.

The *reference class* repeats a sample once per label, and once with an extra class that every
sample has. A label's probability is that of its class divided by that of the extra class. This
multiplies the rows and can underestimate rare labels, so choose thresholds on validation data:

    repeated = {name: to_reference(site, labels, name) for name, site in sites.items()}
    result = fedkd.fit(repeated, TARGET, group=SAMPLE, overrides=UNSCORED)
    from_reference(class_probabilities(result, new_samples), labels)  # one column per label

The *label powerset* makes each combination of labels a class. It cannot predict a new combination,
and discloses every combination as a class name, even one that a single person has.

Neither always wins. fedkd's scores and the saved student describe the reduced task, so convert its
probabilities wherever you use it. We have not tried either with DP, skewed sites or a deployment.
"""

import pandas as pd
from sklearn.datasets import make_multilabel_classification
from sklearn.metrics import average_precision_score

import fedkd

TARGET = "_class"
SAMPLE = "_sample"
REFERENCE = "_reference"
# fedkd would score the reduced task, which says little about the labels. Keep your own test set.
UNSCORED = {"data.test_size": 0, "run.baselines": False}


def to_reference(site: pd.DataFrame, labels: list[str], name: str) -> pd.DataFrame:
    """Repeat each sample once per label that it has, and once with a reference class.

    The copies share an ID, which begins with the site's ``name``. Pass ``group=SAMPLE`` to ``fit``,
    so that no model is validated on a copy of a sample that it was trained on.
    """
    inputs = site.drop(columns=labels).copy()
    inputs[SAMPLE] = [f"{name}/{row}" for row in range(len(site))]
    copies = [inputs[site[label] == 1].assign(**{TARGET: label}) for label in labels]
    return pd.concat([*copies, inputs.assign(**{TARGET: REFERENCE})], ignore_index=True)


def from_reference(probs: pd.DataFrame, labels: list[str]) -> pd.DataFrame:
    """Convert class probabilities to those of the labels, shape (num_samples, num_labels).

    Every sample has the reference class. A label that 30% of similar samples have therefore has 0.3
    times as many rows, so the ratio of the two probabilities estimates that of the label.
    """
    of_labels = probs.reindex(columns=labels, fill_value=0.0)  # No site may have seen a label.
    return of_labels.div(probs[REFERENCE], axis="index").clip(upper=1)


def to_powerset(site: pd.DataFrame, labels: list[str]) -> pd.DataFrame:
    """Make each combination a class, such as "+-+" for the first and third of three labels."""
    classes = ["".join("+" if has else "-" for has in row) for row in site[labels].to_numpy() == 1]
    return site.drop(columns=labels).copy().assign(**{TARGET: classes})


def from_powerset(probs: pd.DataFrame, labels: list[str]) -> pd.DataFrame:
    """Sum over the combinations that have each label, shape (num_samples, num_labels)."""
    has_label = [[sign == "+" for sign in combination] for combination in probs.columns]
    return probs @ pd.DataFrame(has_label, index=probs.columns, columns=labels, dtype=float)


def class_probabilities(result: fedkd.RunResults, inputs: pd.DataFrame) -> pd.DataFrame:
    """Return the student's probabilities, with one column per class of the reduced task."""
    student = result.student
    return pd.DataFrame(student.predict_proba(inputs), inputs.index, student.classes_)


def compare(sites: dict[str, pd.DataFrame], test: pd.DataFrame, labels: list[str]) -> pd.Series:
    """Train a student with each reduction, and return its macro average precision on ``test``."""
    inputs = test.drop(columns=labels)

    repeated = {name: to_reference(site, labels, name) for name, site in sites.items()}
    result = fedkd.fit(repeated, TARGET, group=SAMPLE, overrides=UNSCORED)
    reference = from_reference(class_probabilities(result, inputs), labels)

    combined = {name: to_powerset(site, labels) for name, site in sites.items()}
    # Sites have different combinations. Declare them, or `fit` suspects a mistake in their coding.
    classes = sorted(pd.concat(combined)[TARGET].unique())
    result = fedkd.fit(combined, TARGET, overrides=UNSCORED | {"labels.keep": classes})
    powerset = from_powerset(class_probabilities(result, inputs), labels)

    return pd.Series(
        {
            "reference class": average_precision_score(test[labels], reference),
            "label powerset": average_precision_score(test[labels], powerset),
            "chance": test[labels].mean(axis=None),
        }
    )


if __name__ == "__main__":
    tags = ["billing", "delivery", "quality"]
    counts, has_tag = make_multilabel_classification(
        600, n_features=8, n_classes=len(tags), n_labels=1, random_state=0
    )
    tickets = pd.DataFrame(counts).add_prefix("x").join(pd.DataFrame(has_tag, columns=tags))
    scores = compare({"north": tickets[:150], "south": tickets[150:300]}, tickets[300:], tags)
    print(scores.round(3).to_string())

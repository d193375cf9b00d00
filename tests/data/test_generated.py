import numpy as np
import pytest
from sklearn.feature_extraction.text import HashingVectorizer
from sklearn.naive_bayes import MultinomialNB

from fedkd.data.readers.generated import generate_moods
from fedkd.data.readers.tables import ColumnNames, Table
from fedkd.errors import DataError
from tests.errors import raises

COLUMNS = ColumnNames("text", "label", "domain")


@pytest.fixture(scope="module")
def corpus() -> tuple[dict[str, Table], tuple[str, ...], dict[str, tuple[float, ...]]]:
    return generate_moods(COLUMNS)


def fit(texts: list[str], labels: np.ndarray) -> tuple[HashingVectorizer, MultinomialNB]:
    vectorizer = HashingVectorizer(ngram_range=(1, 2), n_features=2**14, alternate_sign=False)
    return vectorizer, MultinomialNB(alpha=0.01).fit(vectorizer.transform(texts), labels)


@pytest.mark.slow
def test_synthetic_corpus_is_determined_by_seed(corpus) -> None:
    tables, names, coordinates = corpus
    other, *_ = generate_moods(COLUMNS, seed=1)  # This evicts the cached dataset.
    again, *_ = generate_moods(COLUMNS)
    assert again["train"] == tables["train"] and again["test"] == tables["test"]
    assert other["train"].inputs != tables["train"].inputs
    assert set(names) == set(coordinates) and len(names) >= 5
    assert len(set(tables["train"].domain)) >= 4
    texts = [*tables["train"].inputs, *tables["test"].inputs]
    assert len(set(texts)) == len(texts) == 5000
    assert not any("{" in text for text in texts)


def test_synthetic_data_is_moderately_hard_and_nearby_classes_get_confused(corpus) -> None:
    tables, names, coordinates = corpus
    train, test = tables["train"], tables["test"]
    vectorizer, model = fit(list(train.inputs[:2000]), np.array(train.label[:2000]))
    truth, predicted = np.array(test.label), model.predict(vectorizer.transform(test.inputs))
    assert 0.6 < (predicted == truth).mean() < 0.9
    points = np.array([coordinates[name] for name in names])
    distance = np.linalg.norm(points[:, None] - points[None], axis=-1)
    wrong = predicted != truth
    at, to = ([names.index(name) for name in side[wrong]] for side in (truth, predicted))
    chance_distance = distance[at].sum(axis=1) / (len(names) - 1)
    assert distance[at, to].mean() < 0.85 * chance_distance.mean()


def test_in_domain_accuracy_exceeds_out_of_domain_accuracy(corpus) -> None:
    tables, *_ = corpus
    train, test = tables["train"], tables["test"]
    domains = np.array(train.domain)
    for domain in sorted(set(train.domain)):
        rows = np.flatnonzero(domains == domain)
        vectorizer, model = fit([train.inputs[i] for i in rows], np.array(train.label)[rows])
        correct = model.predict(vectorizer.transform(test.inputs)) == np.array(test.label)
        in_domain = np.array(test.domain) == domain
        assert correct[in_domain].mean() > correct[~in_domain].mean() + 0.05


def test_synthetic_corpus_rejects_unknown_column() -> None:
    with raises(DataError, key="data.label_column", value="emotion"):
        generate_moods(ColumnNames("text", "emotion", None))

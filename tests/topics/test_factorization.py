"""A student starts from a factorization, and lists the words that its documents have."""

import numpy as np
import pytest

from fedkd.app.run.runner import run_scenario
from fedkd.results.seed_result import read_result
from fedkd.topics.config import TopicsConfig, VocabularyConfig
from fedkd.topics.data.vocabulary import Vocabulary, select_vocabulary
from fedkd.topics.data.words import Documents
from fedkd.topics.model.factorization import factorize, list_words
from fedkd.topics.model.inputs import DocumentInputs
from fedkd.topics.model.network import build_network
from fedkd.topics.model.settings import student_settings
from tests.topics.small_run import DISTILLED, of_sites

VOCABULARY = Vocabulary.of(dict.fromkeys("abcdef", 10), num_documents=20)
WORDS = [["a", "b"]] * 10 + [["d", "e"]] * 10
INPUTS = DocumentInputs(VOCABULARY.count(WORDS))
# The teachers know that "c" belongs to the first theme, and "f" to the second.
LABELS = np.repeat([[1, 1, 1, 0, 0, 0], [0, 0, 0, 1, 1, 1]], 10, axis=0).astype(np.float32) / 3


def themes(weights):
    return sorted("".join(np.array(VOCABULARY.words)[row > 0.1]) for row in weights)


@pytest.mark.parametrize(("labels", "expected"), [(None, ["ab", "de"]), (LABELS, ["abc", "def"])])
def test_untrained_student_already_has_the_themes_of_documents_and_teachers(labels, expected):
    topics = factorize(INPUTS.bags, VOCABULARY, labels, 2)
    assert themes(topics) == expected
    settings = student_settings(TopicsConfig(student={"num_topics": 2}))
    network = build_network(settings.architecture(len(VOCABULARY), 0), seed=0)
    network.start_from(topics)
    largest = network.posterior(INPUTS)[0].argmax(dim=1).numpy()
    np.testing.assert_array_equal(largest, (INPUTS.bags @ topics.T).argmax(axis=1))
    assert themes(list_words(network, INPUTS, labels)) == expected


def test_more_topics_than_words_have_no_factorization():
    assert factorize(INPUTS.bags, VOCABULARY, None, 7) is None


@pytest.mark.parametrize(("strategy", "size"), [("public", 24), ("threshold", 12)])
def test_public_vocabulary_keeps_words_of_two_documents(strategy, size):
    words = [[f"common{i}"] for i in range(12)] * 5 + [[f"rare{i}"] for i in range(12)] * 2
    public = Documents([""] * len(words), words)
    assert len(select_vocabulary({}, 0, public, VocabularyConfig(strategy=strategy))) == size


@pytest.mark.slow
def test_baseline_without_teachers_is_the_undistilled_student(tmp_path):
    methods = [{"name": "topics"}, {"name": "topics", "control": "undistilled"}]
    settings = {"method": methods, "run.baselines": True}
    result = read_result(run_scenario(of_sites(tmp_path, DISTILLED, settings)).seeds[0])
    baseline = result.baselines["without teachers"]
    assert baseline["topics"] == result.methods["topic-distillation/undistilled"]["topics"]
    assert baseline["topics"] != result.methods["topic-distillation"]["topics"]

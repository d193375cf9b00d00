"""Score the topic models of a run, students and controls alike, on the server's documents."""

from typing import Any

import numpy as np

from fedkd._utils.files import read_arrays
from fedkd._utils.json_lines import read_rows
from fedkd.federation.run_directory import RunDirectory
from fedkd.topics.config import PreprocessingConfig
from fedkd.topics.data.words import Documents
from fedkd.topics.metrics.evaluation import score_proportions, score_topics
from fedkd.topics.topic_model import TopicModel

REFERENCE_FILE = "reference.jsonl"  # the documents on which coherence is computed


class TopicScorer:
    """Computes coherence on the reference documents, and accuracy on any labeled test documents.

    In a simulation, the reference is the whole corpus. A deployed server only has its own.

    Args:
        folder: Run directory of one seed.
        preprocessing: How the documents are split into words.
    """

    def __init__(self, folder: RunDirectory, preprocessing: PreprocessingConfig) -> None:
        self._reference = read_rows(folder.root / REFERENCE_FILE).get("text", [])
        self._labels = np.asarray(read_arrays(folder.test_labels)["test"], np.int64)
        self._test = Documents.read(folder.public_inputs("test"), preprocessing)
        self._cache_dir = folder.cache.root

    def score(self, model: TopicModel) -> dict[str, Any]:
        """Return a model's top words and its metrics. Those that need labels may be missing."""
        topics = [[word for word, _ in topic] for topic in model.top_words()]
        proportions = model.proportions(self._test, self._cache_dir)
        return score_topics(topics, self._reference) | score_proportions(proportions, self._labels)

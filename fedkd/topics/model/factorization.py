"""Start a topic network from a matrix factorization, and list its topics' words as one would.

From a random start, a network on a few hundred documents needs many steps, and often ends with
topics that repeat each other. Its decoder also normalizes each word's logit, which ranks rare words
as high as common ones, and so lists words that seldom meet.
"""

import numpy as np
from scipy.sparse import csr_array

from fedkd._utils.arrays import Float64Array, FloatArray
from fedkd.topics.clusters import rank_words, unit
from fedkd.topics.data.vocabulary import Vocabulary
from fedkd.topics.model.inputs import DocumentInputs
from fedkd.topics.model.network import TopicNetwork

NUM_ITERATIONS = 60  # of NMF. The network refines its topics anyway.
MAX_DOCUMENTS = 4000  # More would cost time and memory, and hardly change a start.
NUM_DRAWS = 20
# The number of words that a soft label counts as in a topic's list. The teachers have seen far more
# documents than the student, and so know better which words belong together.
LISTED_LABEL_LENGTH = 30


def factorize(
    bags: csr_array, vocabulary: Vocabulary, soft_labels: FloatArray | None, num_topics: int
) -> Float64Array | None:
    """Return the topics of NMF with length 1, shape (num_topics, vocab_size), if there is room.

    Args:
        bags: The documents' word counts, shape (num_docs, vocab_size).
        vocabulary: Their words.
        soft_labels: Any word distributions of the same shape. Each counts as much as its document.
        num_topics: The rank.
    """
    from sklearn.decomposition import non_negative_factorization  # noqa: PLC0415  # slow import

    rows = slice(None, None, -(-bags.shape[0] // MAX_DOCUMENTS))
    own = vocabulary.tfidf(bags[rows].sign())
    if num_topics > min(own.shape) or not own.nnz:
        return None
    vectors = own if soft_labels is None else np.asarray(own + unit(soft_labels[rows]), np.float32)
    # The class `NMF` would also take the root of the squared error, which rounding makes negative
    # if the factorization is exact.
    options = {"init": "nndsvda", "max_iter": NUM_ITERATIONS, "tol": 0, "random_state": 0}
    _, topics, _ = non_negative_factorization(vectors, n_components=num_topics, **options)
    return unit(topics)


def list_words(
    network: TopicNetwork, documents: DocumentInputs, soft_labels: FloatArray | None
) -> Float64Array:
    """Weight each topic's words by their counts in its documents, shape (num_topics, vocab_size).

    A document counts with the square of its proportion, so that those clearly on a topic decide.

    Args:
        network: The trained network.
        documents: The documents that it was trained on.
        soft_labels: Any word distributions for them, shape (num_docs, vocab_size).
    """
    draws = network.sample_proportions(documents, NUM_DRAWS)
    weights = np.square(np.asarray(sum(draws), np.float32) / NUM_DRAWS).T
    counts = weights @ documents.bags.sign()
    if soft_labels is not None:
        counts += LISTED_LABEL_LENGTH * weights @ soft_labels
    return rank_words(counts.astype(np.float64) + np.finfo(np.float32).tiny)

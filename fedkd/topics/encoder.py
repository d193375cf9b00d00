"""Turn documents into vectors of length 1, with a sentence encoder or with TF-IDF."""

from collections.abc import Sequence
from pathlib import Path

import numpy as np
from scipy.sparse import csr_array

from fedkd._utils.arrays import Float64Array
from fedkd.errors import ModelError
from fedkd.topics.clusters import Groups, Vectors, form_groups, membership, unit
from fedkd.topics.data.vocabulary import Vocabulary
from fedkd.topics.data.words import Documents

# A schedule declares its shapes before any encoder is loaded, so it assumes this width.
MAX_EMBEDDING_DIM = 1024


def embed_texts(encoder: str, texts: Sequence[str], cache_dir: Path | None = None) -> Float64Array:
    """Embed texts with a sentence encoder.

    Args:
        encoder: Its Hub ID or directory.
        texts: The texts, which it reads up to its own length limit.
        cache_dir: The directory in which each text's embedding is kept, if any.

    Returns:
        Vectors of length 1, shape (num_texts, dim). An encoder with more than 1,024 dimensions is
        reduced to that many, by adding every 1,024th value. An empty text, such as one that only
        had boilerplate, gets zeros, since it would fill a group without hiding the others.

    Raises:
        ModelError: If the encoder cannot be loaded.
    """
    from fedkd.models.hf.sentence_encoder import (  # noqa: PLC0415  # imports PyTorch
        open_sentence_encoder,
    )

    vectors = open_sentence_encoder(encoder).encode(texts, cache_dir).astype(np.float64)
    vectors[[not text for text in texts]] = 0
    width = vectors.shape[1]
    if width > MAX_EMBEDDING_DIM:
        vectors = vectors @ np.eye(MAX_EMBEDDING_DIM)[np.arange(width) % MAX_EMBEDDING_DIM]
    return unit(vectors)


def check_summable(encoder: str | None) -> None:
    """Raise ``ModelError`` for a static encoder, whose summed embeddings can be taken apart.

    Such an embedding is a sum of known token vectors, times a factor that depends on the text.
    Least squares recovers a group's tokens, rare ones included, and the factors sort them by text.
    """
    from fedkd.models.hf.sentence_encoder import (  # noqa: PLC0415  # imports PyTorch
        open_sentence_encoder,
    )

    if encoder and open_sentence_encoder(encoder).is_static:
        raise ModelError(
            "$key is the static encoder $value, whose sums would reveal each document's words.",
            key="topics.encoder",
            value=encoder,
            hint="Remove it to use TF-IDF, or name a transformer such as "
            "'sentence-transformers/all-MiniLM-L6-v2'.",
        )


def vectorize(
    documents: Documents, vocabulary: Vocabulary, encoder: str | None, cache_dir: Path | None = None
) -> Vectors:
    """Return the vectors by which documents are clustered, shape (num_docs, dim).

    Args:
        documents: The documents.
        vocabulary: The words of TF-IDF, in which a word counts once per document.
        encoder: The sentence encoder to use instead of TF-IDF, if any.
        cache_dir: The directory in which embeddings are kept, if any.
    """
    if encoder:
        return embed_texts(encoder, documents.texts, cache_dir)
    return vocabulary.tfidf(vocabulary.count(documents.words).sign())


def group_documents(
    documents: Documents,
    vocabulary: Vocabulary,
    encoder: str | None,
    cache_dir: Path | None = None,
    min_people: int = 1,
) -> Groups:
    """Join a site's documents into groups of at least five people, and sum each group's vectors.

    Args:
        documents: The site's documents.
        vocabulary: The words of TF-IDF. The server chooses them, so they do not affect the groups.
        encoder: The sentence encoder to use instead of TF-IDF, if any.
        cache_dir: The directory in which embeddings are kept, if any.
        min_people: The TF-IDF vectors leave out the words that fewer people have used.
    """
    if encoder:
        embeddings = embed_texts(encoder, documents.texts, cache_dir)
        labels = form_groups(embeddings, documents.people)
        return Groups(labels, membership(labels, int(labels.max(initial=-1)) + 1) @ embeddings)
    # Rare words say best which documents are alike, and the groups themselves stay at the site. But
    # a document without any common word would fill a group without hiding the others.
    common = documents.without_rare_words(min_people).words
    has_words = np.array([bool(words) for words in common])
    own_words = Vocabulary.of(documents.frequencies(min_people=2), len(documents))
    vectors = csr_array(vectorize(documents, own_words, None) * has_words[:, None])
    labels = form_groups(vectors, documents.people)
    members = membership(labels, int(labels.max(initial=-1)) + 1)
    # Each document's TF-IDF vector has its own norm. In a sum of such vectors, those factors would
    # show which words belong together. The group's words are therefore pooled before the weighting.
    pooled = vocabulary.tfidf(members @ vocabulary.count(common).sign())
    return Groups(labels, members.sum(axis=1)[:, None] * unit(pooled))

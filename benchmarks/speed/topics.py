"""Compare topic model training throughput with contextualized-topic-models.

    python -m benchmarks.speed.topics --json benchmarks/results/topics.json

Both train the same architecture on the same inputs with Adam and batch size 64 on one thread.
Results are documents per CPU second, the median of interleaved repeats. The baseline's dataset is
built beforehand, either sparse (its default) or dense. "collapsed" is CombinedTM with its two
consecutive linear layers merged; it is compared with the baseline's standard CombinedTM.
"""

from __future__ import annotations

import argparse
import os
import statistics
import time
from pathlib import Path
from typing import Any

for _name in ("OMP_NUM_THREADS", "MKL_NUM_THREADS", "OPENBLAS_NUM_THREADS"):
    os.environ[_name] = "1"

import contextualized_topic_models.models.ctm as peer  # noqa: E402
import numpy as np  # noqa: E402
import torch  # noqa: E402
from contextualized_topic_models.datasets.dataset import CTMDataset  # noqa: E402
from scipy.sparse import csr_array, csr_matrix  # noqa: E402

from benchmarks.speed.problems import machine, report, warm_up  # noqa: E402
from fedkd._utils.progress import disable_progress  # noqa: E402
from fedkd.topics.data.corpus import TopicCorpus, load_corpus  # noqa: E402
from fedkd.topics.data.vocabulary import Vocabulary  # noqa: E402
from fedkd.topics.model.inputs import DocumentInputs  # noqa: E402
from fedkd.topics.model.network import build_network  # noqa: E402
from fedkd.topics.model.settings import TopicArchitecture, TrainingSettings  # noqa: E402
from fedkd.topics.model.training import train_network  # noqa: E402

EMBEDDING_DIM, TOPICS, HIDDEN, BATCH = 384, 20, (100, 100), 64
PACKAGES = ("contextualized-topic-models",)


class _NullProgressBar:
    """No-op replacement for tqdm."""

    def __init__(self, *_: Any, **__: Any) -> None: ...
    def update(self, *_: Any) -> None: ...
    def set_description(self, *_: Any) -> None: ...
    def close(self) -> None: ...


def to_bow(corpus: TopicCorpus) -> csr_array:
    return Vocabulary(corpus.vocabulary).to_bow(corpus.texts)


def our_rate(corpus: TopicCorpus, vectors: np.ndarray[Any, Any], kind: str, epochs: int) -> float:
    """Return fedkd's training throughput in documents per CPU second."""
    inputs = "zero-shot" if kind == "ZeroShotTM" else "combined"
    architecture = TopicArchitecture(
        inputs,
        len(corpus.vocabulary),
        TOPICS,
        EMBEDDING_DIM,
        HIDDEN,
        project_embeddings=kind == "CombinedTM",
    )
    network, documents = build_network(architecture, 0), DocumentInputs(to_bow(corpus), vectors)
    begin = time.process_time()
    train_network(network, documents, TrainingSettings(epochs, BATCH), seed=0)
    return _rate(corpus, epochs, begin)


def peer_rate(
    corpus: TopicCorpus, vectors: np.ndarray[Any, Any], kind: str, *, dense: bool
) -> float:
    """Return the throughput of contextualized-topic-models in documents per CPU second."""
    model_class = peer.ZeroShotTM if kind == "ZeroShotTM" else peer.CombinedTM
    model = model_class(
        bow_size=len(corpus.vocabulary),
        contextual_size=EMBEDDING_DIM,
        n_components=TOPICS,
        hidden_sizes=HIDDEN,
        batch_size=BATCH,
        num_epochs=1,
        num_data_loader_workers=0,
    )
    counts = to_bow(corpus).toarray() if dense else csr_matrix(to_bow(corpus))
    words = dict(enumerate(corpus.vocabulary))
    data = CTMDataset(X_contextual=vectors.astype(np.float32), X_bow=counts, idx2token=words)
    begin = time.process_time()
    model.fit(data, do_train_predictions=False)
    return _rate(corpus, 1, begin)


def row(corpus: TopicCorpus, kind: str, repeats: int) -> dict[str, Any]:
    vectors = np.random.default_rng(0).standard_normal((len(corpus), EMBEDDING_DIM))
    vectors = (vectors / np.linalg.norm(vectors, axis=1, keepdims=True)).astype(np.float16)
    warm_up(
        {
            "fedkd": lambda: our_rate(corpus, vectors, kind, 1),
            "sparse": lambda: peer_rate(corpus, vectors, kind, dense=False),
            "dense": lambda: peer_rate(corpus, vectors, kind, dense=True),
        }
    )
    fedkd, sparse, dense = [], [], []
    for _ in range(repeats):
        sparse.append(peer_rate(corpus, vectors, kind, dense=False))
        fedkd.append(our_rate(corpus, vectors, kind, 2))
        dense.append(peer_rate(corpus, vectors, kind, dense=True))
    pairs = zip(fedkd, sparse, dense, strict=True)
    ratios = [(a / b, a / c) for a, b, c in pairs]
    return {
        "model": kind,
        "peer_sparse_docs_per_s": statistics.median(sparse),
        "peer_dense_docs_per_s": statistics.median(dense),
        "ours_docs_per_s": statistics.median(fedkd),
        "speedup_sparse": statistics.median(a for a, _ in ratios),
        "speedup_dense": statistics.median(b for _, b in ratios),
        "min_speedup_sparse": min(a for a, _ in ratios),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--source", default="m10")
    parser.add_argument("--repeats", type=int, default=5)
    parser.add_argument("--json", type=Path, metavar="FILE", help="also save the results as JSON")
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    peer.tqdm = _NullProgressBar
    corpus = load_corpus(arguments.source)
    with disable_progress():
        kinds = ("CombinedTM", "collapsed", "ZeroShotTM")
        rows = [row(corpus, kind, arguments.repeats) for kind in kinds]
    report(rows, machine(PACKAGES), arguments.json)


def _rate(corpus: TopicCorpus, epochs: int, begin: float) -> float:
    return epochs * (len(corpus) // BATCH * BATCH) / (time.process_time() - begin)


if __name__ == "__main__":
    main()

"""Training speed of topic models beside contextualized-topic-models, one process and thread.

    FEDKD_DATA=… python -m benchmarks.topics --json benchmarks/results/topics.json

Both train the same architecture on the same bags and vectors in batches of 64, with Adam; the two
take turns and a figure is the median of its repeats, in documents per CPU-second. The peer gets
its dataset made beforehand, a sparse matrix as its own tools make it or the dense one, and its
progress bar is silenced. "collapsed" is the same CombinedTM with its two linear layers in a row
made one, which the peer does not have; it is set beside the peer's CombinedTM.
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

from benchmarks.problems import machine, report, warmup_ratio  # noqa: E402
from fedkd._utils.progress import disable_progress  # noqa: E402
from fedkd.topics.data.corpus import TopicCorpus, load_corpus  # noqa: E402
from fedkd.topics.data.vocabulary import Vocabulary  # noqa: E402
from fedkd.topics.model.inputs import DocumentInputs  # noqa: E402
from fedkd.topics.model.network import build_network  # noqa: E402
from fedkd.topics.model.settings import TopicArchitecture, TrainingSettings  # noqa: E402
from fedkd.topics.model.training import train_network  # noqa: E402

WIDTH, TOPICS, HIDDEN, BATCH = 384, 20, (100, 100), 64
PACKAGES = ("contextualized-topic-models",)


class _Silence:
    """Stands in for the peer's progress bar."""

    def __init__(self, *_: Any, **__: Any) -> None: ...
    def update(self, *_: Any) -> None: ...
    def set_description(self, *_: Any) -> None: ...
    def close(self) -> None: ...


def bags(corpus: TopicCorpus) -> csr_array:
    return Vocabulary(corpus.vocabulary).to_bow(corpus.texts)


def our_rate(corpus: TopicCorpus, vectors: np.ndarray[Any, Any], kind: str, epochs: int) -> float:
    """Return documents per CPU-second."""
    inputs = "zero-shot" if kind == "ZeroShotTM" else "combined"
    shape = TopicArchitecture(
        inputs,
        len(corpus.vocabulary),
        TOPICS,
        WIDTH,
        HIDDEN,
        project_embeddings=kind == "CombinedTM",
    )
    network, documents = build_network(shape, 0), DocumentInputs(bags(corpus), vectors)
    begin = time.process_time()
    train_network(network, documents, TrainingSettings(epochs, BATCH), seed=0)
    return _rate(corpus, epochs, begin)


def peer_rate(
    corpus: TopicCorpus, vectors: np.ndarray[Any, Any], kind: str, *, dense: bool
) -> float:
    """Return documents per CPU-second of one epoch."""
    made = peer.ZeroShotTM if kind == "ZeroShotTM" else peer.CombinedTM
    model = made(
        bow_size=len(corpus.vocabulary),
        contextual_size=WIDTH,
        n_components=TOPICS,
        hidden_sizes=HIDDEN,
        batch_size=BATCH,
        num_epochs=1,
        num_data_loader_workers=0,
    )
    counts = bags(corpus).toarray() if dense else csr_matrix(bags(corpus))
    words = dict(enumerate(corpus.vocabulary))
    data = CTMDataset(X_contextual=vectors.astype(np.float32), X_bow=counts, idx2token=words)
    begin = time.process_time()
    model.fit(data, do_train_predictions=False)
    return _rate(corpus, 1, begin)


def row(corpus: TopicCorpus, kind: str, repeats: int) -> dict[str, Any]:
    vectors = np.random.default_rng(0).standard_normal((len(corpus), WIDTH))
    vectors = (vectors / np.linalg.norm(vectors, axis=1, keepdims=True)).astype(np.float16)
    warmup_ratio(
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
        "times_sparse": statistics.median(a for a, _ in ratios),
        "times_dense": statistics.median(b for _, b in ratios),
        "smallest_times_sparse": min(a for a, _ in ratios),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--source", default="m10")
    parser.add_argument("--repeats", type=int, default=5)
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the rows here as well")
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    peer.tqdm = _Silence
    corpus = load_corpus(arguments.source)
    with disable_progress():
        kinds = ("CombinedTM", "collapsed", "ZeroShotTM")
        rows = [row(corpus, kind, arguments.repeats) for kind in kinds]
    report(rows, machine(PACKAGES), arguments.json)


def _rate(corpus: TopicCorpus, epochs: int, begin: float) -> float:
    return epochs * (len(corpus) // BATCH * BATCH) / (time.process_time() - begin)


if __name__ == "__main__":
    main()

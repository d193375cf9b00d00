"""Benchmark topic coherence against gensim's ``CoherenceModel``.

    python -m benchmarks.speed.coherence --json benchmarks/results/coherence.json

Both score the top ten words of 100 LDA topics. fedkd's first call, timed in a fresh process,
tokenizes the texts and counts all word co-occurrences; later calls reuse the counts. gensim's
tokenization and ``Dictionary`` are not timed. Each gensim call builds a new ``CoherenceModel``, as
evaluation tools do, except for "cached", which repeats the call on the same object. "compiling" is
the one-time JIT cost. Times are single-thread CPU milliseconds, the best of interleaved repeats.
"""

from __future__ import annotations

import argparse
import os
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path
from typing import Any

from fedkd._utils.arrays import Int64Array

for _name in ("OMP_NUM_THREADS", "MKL_NUM_THREADS", "OPENBLAS_NUM_THREADS"):
    os.environ[_name] = "1"

import numpy as np  # noqa: E402
from gensim.corpora import Dictionary  # noqa: E402
from gensim.models import CoherenceModel  # noqa: E402

from benchmarks.speed.problems import machine, report, timed, warm_up  # noqa: E402
from fedkd.topics.data.corpus import load_corpus  # noqa: E402
from fedkd.topics.data.vocabulary import Vocabulary  # noqa: E402
from fedkd.topics.metrics.coherence import c_v, npmi  # noqa: E402
from fedkd.topics.metrics.diversity import top_words  # noqa: E402
from fedkd.topics.metrics.windows import count_cooccurrences  # noqa: E402
from fedkd.topics.model.lda import fit_lda  # noqa: E402

METRICS: dict[str, tuple[Any, int]] = {"c_npmi": (npmi, 10), "c_v": (c_v, 110)}
PACKAGES = ("gensim", "tomotopy")


def first_call(source: str, metric: str, topics: Int64Array) -> float:
    """Return the CPU milliseconds of the first coherence call, including tokenization."""
    corpus = load_corpus(source)
    coherence, window = METRICS[metric]
    return timed(
        lambda: coherence(count_cooccurrences(corpus.texts, corpus.vocabulary, window), topics)
    )


def run_in_subprocess(
    function: Callable[..., float], *values: Any, cache: str | None = None
) -> float:
    """Call ``function`` in a subprocess, optionally with ``cache`` as Numba's cache directory."""
    if cache is not None:
        os.environ["NUMBA_CACHE_DIR"] = cache
    try:
        with ProcessPoolExecutor(1, mp_context=get_context("spawn")) as pool:
            return pool.submit(function, *values).result()
    finally:
        if cache is not None:
            del os.environ["NUMBA_CACHE_DIR"]


def row(source: str, metric: str, topics: Int64Array, repeats: int) -> dict[str, Any]:
    """Time fedkd and gensim on one coherence metric and return the table row."""
    corpus = load_corpus(source)
    coherence, window = METRICS[metric]
    tokens = [text.split() for text in corpus.texts]
    dictionary = Dictionary(tokens)
    words = [[corpus.vocabulary[word] for word in topic] for topic in topics]

    def build_gensim_model() -> CoherenceModel:
        return CoherenceModel(
            topics=words, texts=tokens, dictionary=dictionary, coherence=metric, processes=1
        )

    windows = count_cooccurrences(corpus.texts, corpus.vocabulary, window)
    shuffled = [np.random.default_rng(repeat).permutation(topics) for repeat in range(repeats)]
    first, second, gensim, repeated, error = [], [], [], [], 0.0
    warm_up(
        {
            "fedkd": lambda: coherence(windows, topics),
            "gensim": build_gensim_model().get_coherence_per_topic,
        }
    )
    for repeat in range(repeats):
        first.append(run_in_subprocess(first_call, source, metric, topics))
        times = [timed(lambda t=shuffled[repeat]: coherence(windows, t)) for _ in range(20)]
        second.append(float(np.median(times)))
        model = build_gensim_model()
        gensim.append(timed(model.get_coherence_per_topic))
        repeated.append(timed(model.get_coherence_per_topic))
        expected = np.array(model.get_coherence_per_topic())
        error = max(error, float(np.abs(coherence(windows, topics).per_topic - expected).max()))
    with tempfile.TemporaryDirectory() as cache:
        compiled = run_in_subprocess(first_call, source, metric, topics, cache=cache)
    return {
        "metric": metric,
        "topics": len(topics),
        "gensim_ms": min(gensim),
        "gensim_cached_ms": min(repeated),
        "first_call_ms": min(first),
        "compiling_ms": compiled - min(first),
        "second_call_ms": min(second),
        "first_call_x": min(gensim) / min(first),
        "second_call_x": min(gensim) / min(second),
        "second_call_x_of_cached": min(repeated) / min(second),
        "largest_difference": error,
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--source", default="m10")
    parser.add_argument("--topics", type=int, default=100)
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--json", type=Path, metavar="FILE", help="also save the results as JSON")
    arguments = parser.parse_args()
    begin = time.process_time()
    corpus = load_corpus(arguments.source)
    bow = Vocabulary(corpus.vocabulary).to_bow(corpus.texts)
    model = fit_lda(bow, arguments.topics, seed=0, iterations=100)
    print(f"LDA: {time.process_time() - begin:.0f} CPU seconds\n")
    topics = top_words(model.topics)
    rows = [row(arguments.source, name, topics, arguments.repeats) for name in METRICS]
    report(rows, machine(PACKAGES), arguments.json)


if __name__ == "__main__":
    main()

"""Summarize a topic modeling run: its topics, and their metrics across seeds."""

from collections.abc import Sequence
from textwrap import fill

from fedkd.app.report.metrics import Metric
from fedkd.app.report.summary import Summary, summarize_metrics
from fedkd.results.seed_result import SeedResult
from fedkd.text import sanitize

TOPIC_METRIC_SPECS = {
    "npmi": Metric("NPMI"),
    "diversity": Metric("Diversity"),
    "accuracy": Metric("Accuracy"),
    "nmi": Metric("NMI"),
    "c_v": Metric("C_V"),
}


def summarize_topics(results: Sequence[SeedResult]) -> Summary:
    """Summarize a topic modeling run. The baseline is the first student; NPMI ranks them."""
    return summarize_metrics(results, TOPIC_METRIC_SPECS, next(iter(results[0].methods)), "npmi")


def format_topics(result: SeedResult) -> str:
    """List the top words of the first student's topics within 80 columns, numbered from 1."""
    name, scores = next(iter(result.methods.items()))
    digits = len(str(len(scores["topics"])))
    lines = [
        fill(
            f"{n:>{digits}}  {sanitize(' '.join(words))}", 80, subsequent_indent=" " * (digits + 2)
        )
        for n, words in enumerate(scores["topics"], 1)
    ]
    return "\n".join([f"Topics of {name} (seed {result.seed})", *lines])

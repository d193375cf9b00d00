"""``fit`` on wide, sparse and mixed tables, and on short and long texts in three scripts."""

from functools import partial

from benchmarks.baselines.alone import score_baselines
from benchmarks.evidence import Record, grid
from benchmarks.experiment import (
    ALONE,
    FEDKD,
    MEAN_OF_SITES,
    POOLED_ALONE,
    Experiment,
    Row,
    scores_table,
)
from benchmarks.suite.cases import SEEDS
from benchmarks.suite.federations import FEDERATIONS, fit_and_score

ROWS = (
    Row("Wide table: 600 × 617", ("shapes/wide",)),
    Row("Sparse table: 400 × 823", ("shapes/sparse",)),
    Row("Codes: 20,000 × 8 (AUROC)", ("shapes/codes",), "auroc"),
    Row("Text and numbers: 3,000 × 6 (AUROC)", ("shapes/text",), "auroc"),
    Row("3,225 Marathi headlines", ("texts/marathi_news",)),
    Row("10,000 Chinese headlines", ("texts/chinese_titles",)),
    Row("8,987 news summaries", ("texts/ag_news",)),
    Row("8,540 sentences in five ratings", ("texts/sst5",)),
    Row("2,500 long reviews", ("texts/imdb_sample",)),
    Row("1,970 medical abstracts", ("texts/medical_abstracts",)),
    Row("8,000 comments in 28 emotions", ("texts/goemotions",)),
    Row("3,000 texts in 77 intents, at 30 sites", ("texts/banking77",)),
)
COLUMNS = (ALONE, MEAN_OF_SITES, FEDKD, POOLED_ALONE)


def measure(case: str, run: str, seed: int) -> Record:
    """Score the default student of one of ``FEDERATIONS``, or its baselines."""
    data = FEDERATIONS[case](seed)
    return fit_and_score(data, seed) if run == "fedkd" else score_baselines(data)


EXPERIMENT = Experiment(
    "shapes",
    grid(seed=SEEDS, case=[row.cases[0] for row in ROWS], run=("fedkd", "baselines")),
    measure,
    {"shapes": partial(scores_table, ROWS, COLUMNS, with_loss=True)},
)

"""Generated labeled texts, and their split into transfer and private samples."""

import numpy as np
from hypothesis import strategies as st

from fedkd.data.config import DataConfig
from fedkd.data.samples import Samples
from fedkd.data.split.corpus import Corpus
from fedkd.data.split.transfer import TransferSplit, split_transfer_set
from fedkd.text import normalize_text

words = st.text("aAbB \u00a0ａ", min_size=1, max_size=4).filter(str.strip)
labeled_texts = st.lists(st.tuples(words, st.integers(0, 2)), min_size=1, max_size=40)


def make_dataset(pairs: list[tuple[str, int]]) -> Samples:
    return Samples.of(
        tuple(text for text, _ in pairs), np.array([label for _, label in pairs], dtype=np.int64)
    )


def split_transfer(
    train: Samples, test: Samples, seed: int = 0, **transfer: object
) -> TransferSplit:
    corpus = Corpus(("x", "y", "z"), {"train": train, "test": test}, None, None, ())
    transfer = {"from": "train"} | transfer
    return split_transfer_set(corpus, DataConfig(source="given", transfer=transfer), seed)  # type: ignore[arg-type]


def normalized(dataset: Samples) -> set[str]:
    return {normalize_text(text) for text in dataset.text}

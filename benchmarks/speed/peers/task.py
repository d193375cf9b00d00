"""The data, model and local training of the peers. Nothing here imports fedkd.

Tables get an MLP as large as fedkd's student, and texts a linear model on hashed words and bigrams.
Each client trains for one epoch per round, in the order of its file, so that all peers agree.
"""

import json
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import torch
from torch import Tensor, nn
from torch.nn import functional

LABEL = "__label__"
NUM_BUCKETS = 2**16
HIDDEN_SIZE = 128


def write_split(folder: Path, clients: list[pd.DataFrame], test: pd.DataFrame) -> None:
    """Write one shuffled file per client, the test set, and the pooled scaling of a table."""
    folder.mkdir(exist_ok=True)
    for name, frame in (*enumerate(clients), ("test", test)):
        frame.sample(frac=1, random_state=0).to_csv(folder / f"{name}.csv", index=False)
    job: dict[str, Any] = {"num_clients": len(clients)}
    if "text" not in test:
        pooled = pd.concat(pd.read_csv(folder / f"{index}.csv") for index in range(len(clients)))
        columns = pd.get_dummies(pooled.drop(columns=LABEL), dtype=float)
        scale = columns.std().where(columns.nunique() > 2, 1)  # Indicators keep their scale.
        job |= {"mean": columns.mean().to_dict(), "scale": scale.to_dict()}
    (folder / "job.json").write_text(json.dumps(job), encoding="utf-8")


@cache
def read_job(folder: str) -> dict[str, Any]:
    return json.loads(Path(folder, "job.json").read_text("utf-8"))


@cache
def read_part(folder: str, name: int | str) -> tuple[Tensor, ...]:
    """Return the model's inputs for one client or for "test", followed by the labels."""
    frame = pd.read_csv(Path(folder, f"{name}.csv"))
    labels = torch.tensor(frame.pop(LABEL).to_numpy())
    if "text" in frame:
        return (*_padded_ngrams(frame.text.fillna("")), labels)
    mean, scale = (pd.Series(read_job(folder)[key]) for key in ("mean", "scale"))
    columns = pd.get_dummies(frame, dtype=float).reindex(columns=mean.index, fill_value=0)
    return torch.tensor(((columns - mean) / scale).fillna(0).to_numpy(np.float32)), labels


def _padded_ngrams(texts: pd.Series) -> tuple[Tensor, Tensor]:
    """Return buckets and their weights, each of shape (num_texts, max_ngrams)."""
    from sklearn.feature_extraction.text import HashingVectorizer  # noqa: PLC0415  # slow

    matrix = HashingVectorizer(
        n_features=NUM_BUCKETS, ngram_range=(1, 2), binary=True, alternate_sign=False
    ).transform(texts)
    sizes = np.diff(matrix.indptr).tolist()
    arrays = torch.tensor(matrix.indices).long(), torch.tensor(matrix.data).float()
    buckets, weights = (nn.utils.rnn.pad_sequence(a.split(sizes), batch_first=True) for a in arrays)
    return buckets, weights


class Model(nn.Module):
    """A binary classifier for the split in ``folder``, with the methods that pfl requires."""

    def __init__(self, folder: str) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.folder = folder
        job = read_job(folder)
        self.num_clients = job["num_clients"]
        if "mean" in job:
            self.layers = nn.Sequential(
                nn.Linear(len(job["mean"]), HIDDEN_SIZE),
                nn.ReLU(),
                nn.Linear(HIDDEN_SIZE, HIDDEN_SIZE),
                nn.ReLU(),
                nn.Linear(HIDDEN_SIZE, 2),
            )
            self.optimizer_class = torch.optim.SGD
            self.batch_size = 256
        else:
            zeros = torch.zeros(NUM_BUCKETS, 2)
            self.layers = nn.EmbeddingBag.from_pretrained(
                zeros, freeze=False, mode="sum", sparse=True
            )
            self.optimizer_class = torch.optim.Adagrad
            self.batch_size = 32

    def forward(self, inputs: Tensor, weights: Tensor | None = None) -> Tensor:
        if weights is None:
            return self.layers(inputs)
        return self.layers(inputs, per_sample_weights=weights)

    def loss(self, *batch: Tensor, **_: object) -> Tensor:
        return functional.cross_entropy(self(*batch[:-1]), batch[-1])

    def metrics(self, *batch: Tensor, **_: object) -> dict[str, float]:
        return {}

    def train_epoch(self, client: int, learning_rate: float) -> int:
        """Train on one client's samples, and return their number."""
        data = read_part(self.folder, client)
        optimizer = self.optimizer_class(self.parameters(), lr=learning_rate)
        for batch in zip(*(tensor.split(self.batch_size) for tensor in data), strict=True):
            optimizer.zero_grad()
            self.loss(*batch).backward()
            optimizer.step()
        return len(data[0])

    @torch.no_grad()
    def test_auroc(self) -> float:
        """Return the Mann-Whitney statistic, which spares a table job scikit-learn's import."""
        *inputs, labels = read_part(self.folder, "test")
        margins = self(*inputs).diff().flatten().nan_to_num()
        ranks = pd.Series(margins.numpy()).rank()[labels.numpy() == 1]
        return float(ranks.mean() - (len(ranks) + 1) / 2) / (len(labels) - len(ranks))

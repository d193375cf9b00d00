"""Federated fine-tuning in plain Transformers: one round of distillation, and FedAvg."""

import copy
from collections.abc import Sequence

import numpy as np
import pandas as pd
import torch
from torch import Tensor, nn
from torch.nn import functional
from transformers import AutoModel, AutoTokenizer

BATCH_SIZE = 16
GPU_EVAL_SIZE = 256
LEARNING_RATE = 1e-4
HEAD_LEARNING_RATE = 2e-3
DISTILLATION_EPOCHS = 4
FEDAVG_ROUNDS = 5  # of one epoch each


class Network(nn.Module):
    """A sentence encoder with mean pooling and a new linear head."""

    def __init__(self, checkpoint: str, num_classes: int, batch_size: int = BATCH_SIZE) -> None:
        super().__init__()
        self.batch_size = batch_size
        self.tokenizer = AutoTokenizer.from_pretrained(checkpoint)
        self.body = AutoModel.from_pretrained(checkpoint)
        self.head = nn.Linear(self.body.config.hidden_size, num_classes)

    def forward(self, texts: Sequence[str]) -> Tensor:
        """Return logits, shape (num_texts, num_classes)."""
        batch = self.tokenizer(list(texts), padding=True, truncation=True, return_tensors="pt")
        batch = batch.to(self.body.device)
        mask = batch["attention_mask"][..., None]
        with torch.autocast(mask.device.type, torch.bfloat16, enabled=mask.is_cuda):
            mean = (self.body(**batch)[0] * mask).sum(dim=1) / mask.sum(dim=1)
        return self.head(functional.layer_norm(mean, mean.shape[1:]))

    def fit(self, texts: pd.Series, targets: Tensor, epochs: int) -> Network:
        """Train all weights on class indices or on probabilities."""
        head = {"params": self.head.parameters(), "lr": HEAD_LEARNING_RATE}
        groups = [{"params": self.body.parameters()}, head]
        optimizer = torch.optim.AdamW(groups, LEARNING_RATE, fused=True)
        batches = _batches(texts, self.batch_size)
        targets = targets.to(self.body.device)
        self.train()
        for _ in range(epochs):
            for index in torch.randperm(len(batches)):
                rows = batches[index]
                functional.cross_entropy(self(texts.iloc[rows]), targets[rows]).backward()
                optimizer.step()
                optimizer.zero_grad()
        return self

    @torch.no_grad()
    def predict_proba(self, texts: pd.Series) -> Tensor:
        """Return probabilities, shape (num_texts, num_classes)."""
        batches = _batches(texts, GPU_EVAL_SIZE if self.head.weight.is_cuda else self.batch_size)
        logits = torch.cat([self.eval()(texts.iloc[rows]) for rows in batches]).cpu()
        return logits[np.argsort(np.concatenate(batches))].softmax(dim=1)


def distill(start: Network, sites: Sequence[pd.DataFrame], public: pd.Series) -> Network:
    """Train a student on the teachers' mean probabilities, weighted by the sites' sizes."""
    teachers = (teach(start, site, DISTILLATION_EPOCHS) for site in sites)
    weighted = zip(_shares(sites), teachers, strict=True)
    soft_labels = sum(share * teacher.predict_proba(public) for share, teacher in weighted)
    return start.fit(public, soft_labels, DISTILLATION_EPOCHS)


def refine(student: Network, sites: Sequence[pd.DataFrame], public: pd.Series) -> Network:
    """Let each site continue the student on its labels and as many public texts, and distill."""
    anchor = student.predict_proba(public)
    soft_labels = torch.zeros_like(anchor)
    for share, site in zip(_shares(sites), sites, strict=True):
        rows = torch.randint(len(public), (len(site),)).numpy()
        labels = functional.one_hot(torch.tensor(site["label"].to_numpy()), anchor.shape[1])
        texts = pd.concat([site["text"], public.iloc[rows]])
        teacher = _copy(student).fit(texts, torch.cat([labels, anchor[rows]]), 1)
        soft_labels += share * teacher.predict_proba(public)
    return student.fit(public, soft_labels, 1)


def fedavg(
    model: Network, sites: Sequence[pd.DataFrame], num_rounds: int = FEDAVG_ROUNDS
) -> Network:
    """Average the sites' weights after each of their epochs."""
    for _ in range(num_rounds):
        states = [teach(model, site, 1).state_dict() for site in sites]
        weighted = list(zip(_shares(sites), states, strict=True))
        model.load_state_dict({k: sum(w * state[k] for w, state in weighted) for k in states[0]})
    return model


def teach(start: Network, site: pd.DataFrame, epochs: int) -> Network:
    """Train a copy of a network on a site's labels."""
    return _copy(start).fit(site["text"], torch.tensor(site["label"].to_numpy()), epochs)


def _copy(network: Network) -> Network:
    return copy.deepcopy(network, {id(network.tokenizer): network.tokenizer})


def _shares(sites: Sequence[pd.DataFrame]) -> list[float]:
    return [len(site) / sum(map(len, sites)) for site in sites]


def _batches(texts: pd.Series, size: int) -> list[np.ndarray]:
    """Group texts of similar length, which need little padding."""
    order = np.argsort(texts.str.len().to_numpy(), kind="stable")
    return np.split(order, range(size, len(order), size))

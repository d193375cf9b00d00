"""Use a local language model as a teacher, by scoring each label as the continuation of a prompt.

Add this directory to PYTHONPATH, and set ``model = "callable"`` and
``function = "language_model_teacher:predict"`` under ``[teacher]``.
"""

from functools import cache
from typing import Any

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
LABELS = ("negative", "positive")
# The probabilities can reveal these examples, so do not use private texts.
PROMPT = """Review: a dull, lifeless mess
Sentiment: negative

Review: charming from start to finish
Sentiment: positive

Review: {text}
Sentiment:"""
MAX_CHARACTERS = 1000  # keeps the prompt within the model's context


@cache
def load(name: str) -> tuple[Any, Any]:
    """Load a causal language model and its tokenizer, once per process."""
    model = AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)
    return model, AutoTokenizer.from_pretrained(name)


@torch.inference_mode()
def log_likelihood(text: str, label: str) -> float:
    """Return log p(label | prompt), summed over the label's tokens."""
    model, tokenizer = load(MODEL)
    prompt = tokenizer.encode(PROMPT.format(text=text[:MAX_CHARACTERS]))
    answer = tokenizer.encode(f" {label}", add_special_tokens=False)
    logits = model(torch.tensor([prompt + answer])).logits[0]
    log_probs = logits[len(prompt) - 1 : -1].log_softmax(dim=1)  # Each predicts the next token.
    return float(log_probs[range(len(answer)), answer].sum())


def predict(texts: list[str]) -> list[dict[str, float]]:
    """Return the probability of each label for each text."""
    scores = torch.tensor([[log_likelihood(text, label) for label in LABELS] for text in texts])
    return [dict(zip(LABELS, row, strict=True)) for row in scores.softmax(dim=1).tolist()]

"""A reference implementation of a language model's likelihood."""

from __future__ import annotations

import torch


@torch.inference_mode()
def probability(model, prompt, answer):
    """Return p(answer | prompt) from one pass without padding or a cache."""
    if model.config.is_encoder_decoder:
        logits = model(torch.tensor([prompt]), labels=torch.tensor([answer])).logits[0]
    else:
        logits = model(torch.tensor([prompt + answer]), use_cache=False).logits[
            0, len(prompt) - 1 :
        ]
    return float(logits.double().softmax(-1)[range(len(answer)), answer].prod())

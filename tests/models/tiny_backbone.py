"""Tiny randomly initialized image models, and images for them."""

import numpy as np
import torch
import transformers as hf

from fedkd.data.types.image import Images

PIXELS = np.random.default_rng(0).integers(0, 100, (20, 16, 16, 3), np.uint8)
IMAGES, Y_TRUE = Images.from_python(PIXELS, "x"), np.arange(20) % 2


def save_checkpoint(folder, kind="resnet", seed=0):
    torch.manual_seed(seed)
    config = hf.ResNetConfig(embedding_size=8, hidden_sizes=[16], depths=[1])
    if kind == "vit":
        config = hf.ViTConfig(hidden_size=24, num_hidden_layers=1, image_size=16, patch_size=8)
    model = hf.AutoModelForImageClassification.from_config(config).eval()
    processor = hf.ViTImageProcessorPil(size=16, image_mean=[0.2, 0.4, 0.6], image_std=[1, 2, 0.5])
    for part in (model, processor):
        part.save_pretrained(folder)
    return model, processor

"""Image classifiers: a small CNN and pretrained backbones."""

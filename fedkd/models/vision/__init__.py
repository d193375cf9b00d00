"""Image classifiers: a small CNN and pretrained backbones.

Start at :mod:`.cnn` or :mod:`.backbone`. :mod:`.classifier` has the batching and the export.
"""

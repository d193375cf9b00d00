"""Topic model architectures, training, inference, serialization and text encoders.

Start at :mod:`.factory`, which builds and trains a model from its settings. The models are in
:mod:`.network` and :mod:`.lda`.
"""

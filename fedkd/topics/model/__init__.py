"""Topic model architectures, training, inference, serialization and text encoders."""

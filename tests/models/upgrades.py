"""Imitate a later release of Transformers."""

import transformers

from fedkd.models.hf import old_fingerprints, sentence_encoder


def upgrade_transformers(patch, version="5.99.0"):
    """Change the version, and give BERT's configuration two new defaults."""
    to_dict = transformers.BertConfig.to_dict
    added = {"new_option": False, "new_sizes": [1, 2]}
    patch.setattr(transformers.BertConfig, "to_dict", lambda self: added | to_dict(self))
    patch.setattr("transformers.configuration_utils.__version__", version)
    patch.setattr("transformers.__version__", version)
    forget_encoders()


def forget_encoders():
    sentence_encoder._load_encoder.cache_clear()
    old_fingerprints._has_digest.cache_clear()

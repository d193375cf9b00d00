"""The settings of the head that ``student.encoder`` adds; see :mod:`fedkd.models.combined`."""

from typing import TYPE_CHECKING

from fedkd.models.base import Classifier, ModelConfig
from fedkd.models.bow.model import BagOfWords

if TYPE_CHECKING:
    from fedkd.models.hf.encoder import EncoderModel


def encoder_part(model: ModelConfig | Classifier) -> EncoderModel | None:
    """Return the settings of the head that a student's settings add to a bag of words, if any.

    Example:
        >>> encoder_part(BagOfWords(encoder="intfloat/e5-small-v2")).name
        'intfloat/e5-small-v2'
    """
    if isinstance(model, BagOfWords) and model.encoder:
        from fedkd.models.hf.encoder import EncoderModel  # noqa: PLC0415

        return EncoderModel(name=model.encoder)
    return None

"""The ``[release]`` table: the wire format of predictions, and teacher bias estimation."""

from typing import Literal

from pydantic import Field

from fedkd.config import (
    BaseConfig,
    PositiveInt,
)

Encoding = Literal["float16", "float32", "uint8", "top-k"]


class ReleaseConfig(BaseConfig):
    """The encoding of the predictions that clients send, and teacher bias estimation."""

    encoding: Encoding = Field(
        "float16",
        description="Wire format of the predicted probabilities. uint8 quantizes them to one byte, "
        "and top-k sends only the `top_k` largest per sample.",
    )
    top_k: PositiveInt = Field(8, description="Classes sent per sample with the top-k encoding.")
    num_bias_inputs: PositiveInt = Field(
        2000, description="Number of random texts used to estimate a teacher's class bias."
    )
    bias_estimator: Literal["mean", "argmax"] = Field(
        "mean",
        description="Estimate a teacher's class bias from its mean probabilities on random text "
        "(mean) or from its predicted class frequencies, as in KNOT's code (argmax).",
    )

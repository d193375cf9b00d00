"""The statistics from which the server fits the encoder's head of a combined student."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, ClassVar, Literal

from fedkd._utils.arrays import AnyArray, Float32Array
from fedkd.data.types.text import Texts
from fedkd.errors import PolicyError
from fedkd.federation.protocol.fields import Fields
from fedkd.federation.releases.base import WITHOUT_MECHANISM, Protections
from fedkd.federation.releases.generators import KindStatistic, refusing_invalid_plans
from fedkd.federation.releases.public_features import frozen_features
from fedkd.federation.releases.statistic import PrivateData, Query
from fedkd.generators import EmbeddingKind
from fedkd.generators.base import NOISE_NOTE, check_integer
from fedkd.generators.embeddings import MAX_DIM
from fedkd.models.spec import ModelSpec


class EncoderStatistics(KindStatistic):
    """The arrays of :class:`~fedkd.generators.EmbeddingKind`, for ``student.encoder``.

    They have their own name, since no queries are drawn from them, and since a client with a bag of
    words must be told that they ignore its threshold for rare words. ``PrivateData.teacher`` is the
    job's student here. The only parameter is the size of an embedding.
    """

    name: Literal["encoder_statistics"] = "encoder_statistics"

    reveals: ClassVar[str] = (
        "class sizes, per-class sums and one covariance matrix of the embeddings of whole private "
        "texts. No threshold removes rare words from them, so a server that knows the rest of a "
        "text can confirm a guess of a name in it, even if only one person uses that name. An "
        "encoder built for the purpose lists such names outright, so accept only a public model "
        "that the coordinator cannot change"
    )
    exact_note = NOISE_NOTE
    protected_by: ClassVar[Protections] = WITHOUT_MECHANISM
    parameter_names = ("dim",)

    def parameters(self, student: ModelSpec) -> Fields:
        """Return the request fields for a student's encoder, which must be on this machine."""
        from fedkd.models.hf.sentence_encoder import open_sentence_encoder  # noqa: PLC0415

        return {"dim": open_sentence_encoder(student.settings["encoder"]).embedding_dim}

    def generator_kind(self, query: Query) -> EmbeddingKind:
        """Return the kind of the requested size, or raise ``PolicyError`` if that is invalid.

        The review of a job loads no model, and so has no size. An embedding then counts as 1 value.
        """
        dim: Any = query.parameters.get("dim", 1)
        with refusing_invalid_plans():
            check_integer("dim", dim, 1, MAX_DIM)
            return EmbeddingKind.plan(dim, query.num_classes, num_samples=0)

    def compute(self, data: PrivateData, query: Query) -> Mapping[str, AnyArray]:
        """Sum the embeddings, with the noise that hides small cells."""
        kind = self.generator_kind(query)
        features = embed_for_head(data.teacher, data.inputs, data.cache_dir)
        if features.shape[1] != kind.dim:
            message = "This client's $key has embeddings of another size than the server's."
            hint = "Use the coordinator's copy of that model."
            raise PolicyError(message, key="student.encoder", code="encoder_mismatch", hint=hint)
        return kind.compute(features, data.labels, data.perturbation, data.groups)


def embed_for_head(
    student: ModelSpec, texts: Sequence[str], cache_dir: Path | None
) -> Float32Array:
    """Return the input of a combined student's head, shape (num_texts, dim)."""
    settings: dict[str, Any] = {"model": "encoder", "name": student.settings["encoder"]}
    return frozen_features(ModelSpec(**settings), Texts(), texts, cache_dir)

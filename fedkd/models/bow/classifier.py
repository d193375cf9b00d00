"""The bag-of-words classifier. A linear one loads and predicts without PyTorch."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple

import numpy as np

from fedkd._utils.arrays import Float32Array, Int64Array
from fedkd.models.base import ExportSpec
from fedkd.models.bow.ngrams import FEATURES_VERSION
from fedkd.models.bow.tfidf import SparseInputs, TfIdf
from fedkd.models.serialization import save_classifier
from fedkd.models.shallow import DenseNetwork
from fedkd.models.upgrade import pickled_classes

if TYPE_CHECKING:
    from scipy.sparse import csc_matrix, csr_matrix
    from torch import Tensor

    from fedkd.models.bow.network import BowNetwork

# ruff: noqa: PLC0415  # PyTorch is imported only for training, saving and export.

MIN_COLUMNWISE_CLASSES = 64  # With fewer, the weights stay in the processor's cache anyway.


class LinearWeights(NamedTuple):
    """A ``weight``, shape (num_columns, num_classes), and a ``bias``, shape (num_classes,)."""

    weight: Float32Array
    bias: Float32Array


@dataclass(frozen=True, eq=False)
class BowClassifier:
    """A bag-of-words classifier. It always runs on the CPU, which is fast and deterministic.

    Attributes:
        num_classes: Number of output logits.
        features: The featurizer.
        network: The only copy of the weights. A loaded linear model has plain arrays, until
            :attr:`module` replaces them.
        pairs: Whether it reads pairs of texts.
    """

    # It memorizes a site's samples, so it looks better than it is when it is personalized on them.
    min_own_weight: ClassVar[float] = 0.25

    num_classes: int
    features: TfIdf
    network: BowNetwork | LinearWeights
    pairs: bool = False

    def __setstate__(self, state: dict[str, Any]) -> None:
        # Up to 0.14.0, `module` was a field.
        vars(self).update({"network" if key == "module" else key: state[key] for key in state})

    @property
    def module(self) -> BowNetwork:
        """The PyTorch module with the trainable parameters."""
        network = self.network
        if isinstance(network, LinearWeights):
            from fedkd.models.bow.network import linear_network

            network = vars(self)["network"] = linear_network(*network)
        return network

    @property
    def needs_torch(self) -> bool:
        """Whether it has a hidden layer, and so cannot predict with :meth:`array_logits`."""
        network = self.network
        return not isinstance(network, LinearWeights) and network.out is not None

    def featurize(self, texts: Sequence[str]) -> SparseInputs:
        """Convert texts to sparse TF-IDF features."""
        return self.features.transform(texts)

    def array_logits(self, inputs: SparseInputs, indices: Int64Array) -> Float32Array:
        """Predict with a linear model. The arguments and shapes are those of :meth:`logits`."""
        network = self.network
        if not isinstance(network, LinearWeights):
            network = LinearWeights(*(p.numpy(force=True) for p in (network.weight, network.bias)))
        batch: csr_matrix | csc_matrix = inputs.matrix[indices]
        if self.num_classes >= MIN_COLUMNWISE_CLASSES and batch.nnz > batch.shape[1]:
            batch = batch.tocsc()  # The sums are the same, but each weight is read only once.
        logits: Float32Array = batch @ network.weight + network.bias
        return logits

    def logits(self, inputs: SparseInputs, indices: Int64Array) -> Tensor:
        """Return the logits of the samples at ``indices``, shape (batch_size, num_classes).

        Args:
            inputs: Output of :meth:`featurize`.
            indices: The batch, as indices into ``inputs``, shape (batch_size,).
        """
        logits: Tensor = self.module(**inputs.batch(indices))
        return logits

    def extend_vocab(self, texts: Sequence[str]) -> BowClassifier:
        """Return a copy whose vocabulary also has the n-grams of ``texts``, with zero weights."""
        from fedkd.models.bow.network import add_columns

        old = self.features
        new = TfIdf.fit(texts, self.features.num_features)
        is_new = ~np.isin(new.buckets, old.buckets)
        buckets = np.concatenate([old.buckets, new.buckets[is_new]])
        order = np.argsort(buckets)
        idf = np.concatenate([old.idf, new.idf[is_new]])[order]
        network = add_columns(self.module, order, self.num_classes)
        return replace(self, features=TfIdf(old.num_features, buckets[order], idf), network=network)

    def as_dense(self) -> DenseNetwork:
        """Return ordinary linear layers that share this classifier's weights, for DP-SGD."""
        from fedkd.models.bow.network import dense_network

        return dense_network(self.module)

    def export_spec(self) -> ExportSpec:
        """Return the ONNX export specification, including the graph that featurizes texts."""
        from fedkd.models.bow.network import export_network

        return export_network(self.module, self.features, pairs=self.pairs)

    def save(self, folder: Path, class_names: Sequence[str]) -> None:
        """Save the weights, TF-IDF statistics, class names and a model card."""
        import torch

        features = self.features
        weights = self.module.state_dict()
        weights["features.buckets"] = torch.tensor(features.buckets)
        weights["features.idf"] = torch.tensor(features.idf)
        values = {"num_features": features.num_features, "hidden_size": self.module.hidden_size}
        values |= {"version": FEATURES_VERSION, "pairs": self.pairs}
        save_classifier(self, folder, class_names, "bow", weights, **values)


if not TYPE_CHECKING:
    __getattr__ = pickled_classes("fedkd.models.bow.network", "BowNetwork")

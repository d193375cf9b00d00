"""The public sets of a round, and the teachers' replies that are stored for it."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Self

from fedkd.data.types.storage import fingerprint
from fedkd.federation.protocol.fields import Scalar
from fedkd.federation.protocol.messages import Metrics
from fedkd.federation.protocol.predictions import TeacherPredictions
from fedkd.federation.run_directory import RunDirectory

from ..store import PublicSet
from .store import PredictionStore


@dataclass(frozen=True)
class ProtocolSettings:
    """The context of one round's stored replies.

    Attributes:
        class_names: Class names, in index order.
        transfer: The transfer set, restricted to the slice of this round.
        test: The public test set.
        num_bias_inputs: Number of random inputs per bias vector, or None if none are needed.
        generator: Request fields with the generator of a synthetic transfer set.
    """

    class_names: tuple[str, ...]
    transfer: PublicSet
    test: PublicSet
    num_bias_inputs: int | None
    generator: dict[str, Scalar] = field(default_factory=dict)

    def stores(self, folder: RunDirectory) -> tuple[PredictionStore, PredictionStore]:
        """Open a round's prediction stores for the transfer set and the test set."""
        label_id = fingerprint(self.class_names)
        num_classes = len(self.class_names)
        return (
            PredictionStore(folder.transfer_predictions, self.transfer, label_id, num_classes),
            PredictionStore(folder.test_predictions, self.test, label_id, num_classes),
        )


@dataclass(frozen=True)
class ClientReplies:
    """Predictions, local metrics and training set sizes of the clients that completed a round."""

    transfer: TeacherPredictions
    test: TeacherPredictions
    teacher_metrics: dict[str, Metrics]
    client_sizes: dict[str, int]

    @classmethod
    def read(
        cls,
        transfer: PredictionStore,
        test: PredictionStore,
        *,
        sizes: dict[str, int],
        teacher_metrics: dict[str, Metrics],
    ) -> Self:
        """Load the stored predictions of the clients in ``sizes``.

        Args:
            transfer: Store of the transfer set predictions.
            test: Store of the test set predictions.
            sizes: Training set sizes by client.
            teacher_metrics: Local test metrics by client.
        """
        return cls(
            transfer.load_predictions(sizes), test.load_predictions(sizes), teacher_metrics, sizes
        )

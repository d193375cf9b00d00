"""The teachers' replies in a round, with a checkpoint so that a resumed run does not ask again.

Clients that dropped out stay excluded, so that resuming produces the same students.

:mod:`server.round_collector` writes the checkpoint once a round's replies are complete.
"""

import shutil
from dataclasses import dataclass, field

from fedkd._utils.files import read_json, write_json
from fedkd.data.types.storage import fingerprint
from fedkd.errors import Notice
from fedkd.federation.protocol.fields import Scalar
from fedkd.federation.protocol.messages import Metrics
from fedkd.federation.protocol.prediction_reader import TeacherPredictions
from fedkd.federation.run_directory import RunDirectory

from ..release_store import PublicSet
from .prediction_store import PredictionStore


@dataclass(frozen=True)
class ProtocolSettings:
    """The classes and public sets that are needed to store and read one round's replies.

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

    def read(
        self, folder: RunDirectory, sizes: dict[str, int], metrics: dict[str, Metrics]
    ) -> ClientReplies:
        """Load the stored predictions of the clients with these sizes and local test metrics."""
        transfer, test = (store.load_predictions(sizes) for store in self.stores(folder))
        return ClientReplies(transfer, test, metrics, sizes)


@dataclass(frozen=True)
class ClientReplies:
    """Predictions, local metrics and training set sizes of the clients that completed a round."""

    transfer: TeacherPredictions
    test: TeacherPredictions
    teacher_metrics: dict[str, Metrics]
    client_sizes: dict[str, int]


def write_checkpoint(folder: RunDirectory, replies: ClientReplies) -> None:
    """Save the clients' dataset sizes and metrics, and the hashes of their predictions."""
    write_json(
        folder.checkpoint,
        {
            "sizes": replies.client_sizes,
            "teachers": replies.teacher_metrics,
            "transfer": replies.transfer.content_hash(),
            "test": replies.test.content_hash(),
        },
    )


def read_checkpoint(folder: RunDirectory, settings: ProtocolSettings) -> ClientReplies | None:
    """Load the checkpointed replies, or return None if they are missing or corrupted.

    Corrupted predictions are deleted, so that they are requested again.
    """
    if not folder.checkpoint.is_file():
        return None
    checkpoint = read_json(folder.checkpoint)
    sizes = checkpoint["sizes"]
    try:
        replies = settings.read(folder, sizes, checkpoint["teachers"])
        hashes = (replies.transfer.content_hash(), replies.test.content_hash())
        intact = hashes == (checkpoint["transfer"], checkpoint["test"])
    except OSError, ValueError:  # a file is missing or truncated
        intact = False
    if intact:
        return replies
    message = "The stored predictions did not match the checkpoint and were requested again."
    folder.warn(Notice(message, code="checkpoint_mismatch"))
    for directory in (folder.transfer_predictions, folder.test_predictions):
        shutil.rmtree(directory, ignore_errors=True)
    return None

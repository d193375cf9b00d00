"""Each client trains its own kind of model and replies with class probabilities."""

from flwr.app import Context, Message
from flwr.clientapp import ClientApp
from sklearn.linear_model import LogisticRegression
from sklearn.neighbors import KNeighborsClassifier

from digits.data import CLASS_NAMES, load_private, load_transfer
from fedkd.flower import reply_with_predictions

app = ClientApp()


@app.train()
def train(message: Message, context: Context) -> Message:
    """Train a teacher on private data and predict on the transfer set."""
    partition_id = int(context.node_config["partition-id"])
    images, labels = load_private(partition_id, int(context.node_config["num-partitions"]))
    teacher = KNeighborsClassifier() if partition_id % 2 else LogisticRegression(max_iter=300)
    teacher.fit(images, labels)
    return reply_with_predictions(
        message, teacher, load_transfer(), class_names=CLASS_NAMES, num_examples=len(labels)
    )

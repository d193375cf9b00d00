"""Each client teaches with its own kind of model, and then corrects the student."""

from flwr.app import Context, Message
from flwr.clientapp import ClientApp
from sklearn.linear_model import LogisticRegression
from sklearn.neighbors import KNeighborsClassifier

from digits.data import CLASS_NAMES, load_private, load_transfer
from digits.student import build_student
from fedkd.flower import AnchoredNode
from fedkd.generators import Perturbation

app = ClientApp()


def load_node(context: Context) -> AnchoredNode:
    """Return this client's private data, a tenth of which is held out for validation."""
    partition_id = int(context.node_config["partition-id"])
    images, labels = load_private(partition_id, int(context.node_config["num-partitions"]))
    # With real data, use 32 random bytes that never leave the client and are the same in all runs.
    key = f"demo {partition_id}".encode()
    return AnchoredNode(
        load_transfer(),
        images,
        labels,
        build_student(),
        class_names=CLASS_NAMES,
        perturbation=Perturbation(key),
    )


@app.train()
def train(message: Message, context: Context) -> Message:
    """Train an independent teacher, and predict on the transfer set."""
    node = load_node(context)
    is_odd = int(context.node_config["partition-id"]) % 2
    teacher = KNeighborsClassifier() if is_odd else LogisticRegression(max_iter=300)
    teacher.fit(node.inputs[node.train_indices], node.labels[node.train_indices])
    return node.reply(message, context, teacher)


@app.train("anchored")
def anchored(message: Message, context: Context) -> Message:
    """Validate the server's student, or train a teacher that starts from it."""
    return load_node(context).reply(message, context)

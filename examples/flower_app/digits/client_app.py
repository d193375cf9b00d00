"""Each client teaches with its own kind of model, and then corrects the student."""

from flwr.app import Context
from sklearn.linear_model import LogisticRegression

from digits.data import load_private
from digits.scenario import NUM_CLIENTS, build_scenario, build_student
from fedkd.flower import Node, client_app


def load_node(context: Context) -> Node:
    """Describe this client. Its operator sets `node_config`, and the server cannot."""
    index = int(context.node_config["partition-id"])
    rows = load_private(index, NUM_CLIENTS)
    return Node(
        build_scenario(build_student()),
        rows,
        name=f"client-{index}",
        folder=f"~/.fedkd-digits/client-{index}",
        num_samples=len(rows),
        policy={"allow_without_dp": True, "allow": ["defaults", "validation", "anchored_rounds"]},
        # Without a teacher, the client trains a copy of the student.
        teacher=LogisticRegression(max_iter=300) if index % 2 else None,
    )


app = client_app(load_node)

"""Flower's stock FedAvg simulation, on Ray."""

from flwr.app import ArrayRecord, ConfigRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg
from flwr.simulation import run_simulation

from benchmarks.speed.peers.task import Model
from fedkd.app.engines.private_ray import private_ray


def train(message: Message, context: Context) -> Message:
    config = message.content["config"]
    model = Model(config["folder"])
    model.load_state_dict(message.content["arrays"].to_torch_state_dict())
    size = model.train_epoch(context.node_config["partition-id"], config["learning_rate"])
    metrics = MetricRecord({"num-examples": size})
    content = RecordDict({"arrays": ArrayRecord(model.state_dict()), "metrics": metrics})
    return Message(content, reply_to=message)


def run(folder: str, learning_rate: float, num_rounds: int, num_workers: int) -> float:
    """Train on the split in ``folder``, and return the test AUROC."""
    model = Model(folder)
    client = ClientApp()
    client.train()(train)
    server = ServerApp()

    @server.main()
    def main(grid: Grid, context: Context) -> None:
        count = model.num_clients
        strategy = FedAvg(fraction_evaluate=0, min_train_nodes=count, min_available_nodes=count)
        config = ConfigRecord({"folder": folder, "learning_rate": learning_rate})
        initial = ArrayRecord(model.state_dict())
        result = strategy.start(grid, initial, num_rounds, train_config=config)
        model.load_state_dict(result.arrays.to_torch_state_dict())

    backend = {
        "init_args": {"num_cpus": num_workers, "include_dashboard": False},
        "client_resources": {"num_cpus": 1, "num_gpus": 0},
    }
    with private_ray():
        run_simulation(server, client, model.num_clients, backend_config=backend)
    return model.test_auroc()

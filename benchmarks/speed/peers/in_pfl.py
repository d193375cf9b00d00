"""FedAvg in pfl-research, as one worker. :mod:`.pfl_workers` starts them."""

import asyncio

import torch
from pfl.aggregate.simulate import SimulatedBackend
from pfl.aggregate.weighting import WeightByDatapoints
from pfl.algorithm import FederatedAveraging, NNAlgorithmParams
from pfl.data import FederatedDataset, get_user_sampler
from pfl.hyperparam import NNEvalHyperParams, NNTrainHyperParams
from pfl.model.pytorch import PyTorchModel

from benchmarks.speed.peers.task import Model, read_part


def train(folder: str, learning_rate: float, num_rounds: int) -> float:
    """Train on the split in ``folder``, and return the test AUROC."""
    model = Model(folder)
    data = {client: list(read_part(folder, client)) for client in range(model.num_clients)}
    clients = FederatedDataset.from_slices(data, get_user_sampler("minimize_reuse", list(data)))
    schedule = NNAlgorithmParams(
        central_num_iterations=num_rounds,
        evaluation_frequency=num_rounds + 1,
        train_cohort_size=len(data),
        val_cohort_size=0,
    )
    local = NNTrainHyperParams(
        local_num_epochs=1, local_learning_rate=learning_rate, local_batch_size=model.batch_size
    )
    asyncio.set_event_loop(asyncio.new_event_loop())  # pfl expects one.
    FederatedAveraging().run(
        schedule,
        SimulatedBackend(clients, None, postprocessors=[WeightByDatapoints()]),
        PyTorchModel(model, model.optimizer_class, torch.optim.SGD(model.parameters(), lr=1.0)),
        local,
        NNEvalHyperParams(local_batch_size=None),
        send_metrics_to_platform=False,
    )
    return model.test_auroc()

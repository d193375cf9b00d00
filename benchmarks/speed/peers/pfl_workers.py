"""Start pfl-research's workers, which divide the clients and sum with ``torch.distributed``.

``torchrun`` would do so too, but it imports PyTorch before they do, and listens on all interfaces.
"""

# ruff: noqa: PLC0415  # All workers import at the same time.
import os
import subprocess
import sys
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

LOOPBACK = "lo0" if sys.platform == "darwin" else "lo"


def run(folder: str, learning_rate: float, num_rounds: int, num_workers: int) -> float:
    """Train on the split in ``folder``, and return the test AUROC."""
    with TemporaryDirectory() as meeting:
        job = (folder, learning_rate, num_rounds, num_workers, Path(meeting, "store").as_uri())
        code = f"from {__name__} import work; work"
        others = [
            subprocess.Popen([sys.executable, "-c", f"{code}{(rank, *job)}"], stdout=sys.stderr)
            for rank in range(1, num_workers)
        ]
        try:
            return work(0, *job)
        finally:
            for process in others:
                process.kill()
                process.wait()


def work(
    rank: int, folder: str, learning_rate: float, num_rounds: int, num_workers: int, store: str
) -> float:
    """Be one worker. pfl joins the others as it is imported, if it finds torchrun's variables."""
    if num_workers > 1:
        from torch import distributed

        os.environ.update(TORCHELASTIC_RUN_ID="peers", RANK=str(rank), WORLD_SIZE=str(num_workers))
        os.environ["GLOO_SOCKET_IFNAME"] = LOOPBACK
        distributed.init_process_group = partial(
            distributed.init_process_group, init_method=store, rank=rank, world_size=num_workers
        )
    from benchmarks.speed.peers.in_pfl import train

    return train(folder, learning_rate, num_rounds)

"""Time the scenario ``ten-transformers`` on a GPU, beside a plain script and Flower's FedAvg.

python -m benchmarks.speed.gpu [--baseline CHECKOUT] [--checkpoint NAME] [--json FILE] [--small]

Each contestant is a new process with the same split, so its time includes its imports. The plain
script takes the same stages at the same batch size. Flower stops at the first round that is as
accurate as fedkd's student. Without a GPU, only ``--small`` runs, at the scenario's own size.
"""

import argparse
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from importlib.metadata import version
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory

from benchmarks.evidence import Record
from benchmarks.experiment import format_table
from benchmarks.speed.processes import ROOT, measure_process
from fedkd._utils.files import read_json
from fedkd.models.hf.hub import resolve_model_dir

SCENARIO = ROOT / "scenarios" / "examples" / "ten-transformers.toml"
FULL_SIZE = ("data.max_samples=9000", "data.transfer.max_samples=3000")
CHECKPOINT = "sentence-transformers/all-MiniLM-L6-v2"
LIBRARIES = ("torch", "transformers", "ray", "flwr")
PEERS = "benchmarks.speed.peers.fine_tuning"
_SMI = ("nvidia-smi", "--id=0", "--format=csv,noheader,nounits")


@contextmanager
def watch_gpu() -> Iterator[Record]:
    """Yield a record that gets the first GPU's mean utilization and peak memory in the block."""
    record: Record = {}
    if not shutil.which(_SMI[0]):
        yield record
        return
    command = [*_SMI, "--query-gpu=utilization.gpu,memory.used", "--loop-ms=200"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as monitor:
        try:
            yield record
        finally:
            monitor.terminate()
            lines = monitor.communicate()[0].splitlines()[:-1]  # The last may be incomplete.
    busy, mebibytes = zip(*(map(float, line.split(",")) for line in lines), strict=True)
    record |= {"gpu_busy": round(fmean(busy) / 100, 2), "gpu_gb": round(max(mebibytes) / 954, 1)}


def run(arguments: Sequence[object], folder: Path, checkout: Path = ROOT) -> tuple[Record, str]:
    """Run ``python -m`` with these arguments, and return its costs and its last line."""
    variables = {key: os.environ[key] for key in os.environ.keys() & {"FEDKD_DATA"}}
    variables["PYTHONPATH"] = os.pathsep.join(map(str, [checkout, *sys.path[1:]]))
    command = [sys.executable, "-m", *map(str, arguments)]
    with watch_gpu() as gpu:
        costs, output = measure_process(command, folder, checkout, FEDKD_CACHE="off", **variables)
    return costs | gpu, output.strip().rpartition("\n")[2]


def run_fedkd(folder: Path, changes: Sequence[str], backend: str, checkout: Path) -> Record:
    """Run the scenario in a new directory."""
    options = [part for change in changes for part in ("--set", change)]
    folder.mkdir()
    costs, _ = run(["fedkd", "run", SCENARIO, "--backend", backend, *options], folder, checkout)
    result = read_json(_seed_dir(folder) / "result.json")
    (scores,) = result["methods"].values()
    return costs | {key: scores[key] for key in ("accuracy", "nll")} | {"stages": result["seconds"]}


def run_peer(folder: Path, *arguments: object) -> Record:
    """Call a function of ``PEERS``, and return its costs with what it reports."""
    costs, line = run([PEERS, *arguments], folder)
    return costs | dict(json.loads(line))


def _seed_dir(folder: Path) -> Path:
    (file,) = {file.resolve() for file in folder.glob("runs/*/*/0/result.json")}
    return file.parent


def contestants(
    folder: Path, checkpoint: Path, changes: Sequence[str], baseline: Path | None
) -> Iterator[tuple[str, Record]]:
    """Yield the title and the measurements of each contestant, and finally those of prediction."""
    changes = [*changes, f"teacher.name={checkpoint}", f"student.name={checkpoint}"]
    run_peer(folder, "export", SCENARIO, *changes)  # This also warms the file cache.
    accuracy = 0.0
    for prefix, checkout in {"fedkd": ROOT, "baseline": baseline}.items():
        for backend in ("inline", "ray") if checkout else ():
            record = run_fedkd(folder / f"{prefix}-{backend}", changes, backend, checkout or ROOT)
            accuracy = accuracy or record["accuracy"]
            yield f"{prefix}, {backend}", record
    yield "plain script", run_peer(folder, "plain", checkpoint)
    yield "Flower's FedAvg", run_peer(folder, "flower", checkpoint, accuracy)
    yield "prediction", run_peer(folder, "predict", _seed_dir(folder / "fedkd-inline") / "student")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--baseline", type=lambda text: Path(text).resolve())
    parser.add_argument("--checkpoint", default=CHECKPOINT)
    parser.add_argument("--json", type=Path)
    parser.add_argument("--small", action="store_true")
    arguments = parser.parse_args()
    device = "CPU"
    if shutil.which(_SMI[0]):
        device = subprocess.check_output([*_SMI, "--query-gpu=name,driver_version"], text=True)
    elif not arguments.small:
        print("There is no NVIDIA GPU, so only --small runs.")
        return
    results: Record = {"device": device.strip(), "cores": os.cpu_count()}
    results |= {name: version(name) for name in LIBRARIES}
    print(results)
    checkpoint = resolve_model_dir(arguments.checkpoint).resolve()  # The processes are offline.
    changes = () if arguments.small else FULL_SIZE
    rows = []
    with TemporaryDirectory() as folder:
        for title, record in contestants(Path(folder), checkpoint, changes, arguments.baseline):
            print(f"{title}: {record}", flush=True)
            results[title] = record
            if "accuracy" in record:
                keys = ("wall_seconds", "gpu_busy", "accuracy", "nll")
                rows.append([title, *(f"{record.get(key, 0):.3g}" for key in keys)])
    print(format_table(["", "Seconds", "GPU busy", "Accuracy", "Log loss"], rows))
    if arguments.json:
        arguments.json.write_text(json.dumps(results, indent=1) + "\n")


if __name__ == "__main__":
    main()

"""Compare planning a run on 50,000 CIFAR-sized images with only reading and hashing them.

    python -m benchmarks.speed.image_planning npz
    python -m benchmarks.speed.image_planning folder

Times are CPU seconds after imports. Memory is the growth of the peak resident set size on Linux.
"""

from __future__ import annotations

import hashlib
import re
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
from PIL import Image

import fedkd
from fedkd._utils.files import read_json_or_none, write_json
from fedkd._utils.garbage_collection import tune_gc

RESULTS = Path(__file__).parents[1] / "results" / "image_planning.json"
NUM_IMAGES, SHAPE = 50_000, (32, 32, 3)


def write_images(path: Path, count: int) -> Path:
    x = np.random.default_rng(count).integers(0, 256, (count, *SHAPE), np.uint8)
    y = np.arange(count) % 10
    if path.suffix == ".npz":
        np.savez(path, x=x, y=y)
        return path
    for label in range(10):
        (path / str(label)).mkdir(parents=True)
    for index in range(count):
        Image.fromarray(x[index]).save(f"{path}/{y[index]}/{index}.png", compress_level=0)
    return path


def read_and_hash(path: Path, *, decode: bool) -> float:
    start, read = time.process_time(), Image.open if decode else Path.read_bytes
    for image in np.load(path)["x"] if path.is_file() else map(read, path.glob("*/*")):
        hashlib.sha256(image.tobytes() if decode else image).hexdigest()
    return time.process_time() - start


def plan(num_transfer: int = 5000, **splits: Path) -> float:
    splits["train"].touch()  # or a repeated call would reuse the partition
    start, source = time.process_time(), {name: str(path) for name, path in splits.items()}
    data = {"source": source, "transfer": {"from": "train", "max_samples": num_transfer}}
    tables = {"teacher": {"model": "cnn"}, "student": {"model": "cnn"}, "clients": {"count": 10}}
    fedkd.plan({"name": "images", "data": data, "method": [{"name": "knot"}]} | tables)
    return time.process_time() - start


def peak_bytes() -> int:
    return 1024 * int(re.findall(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[0])


def main(kind: str) -> None:
    tune_gc()  # as in `fedkd check`
    with TemporaryDirectory() as folder:
        small = write_images(Path(folder, f"small.{kind}"), 500)
        plan(100, train=small)  # imports everything
        path = write_images(Path(folder, f"images.{kind}"), NUM_IMAGES)
        Path("/proc/self/clear_refs").write_text("5")  # resets the peak
        before = peak_bytes()
        result = {"plan": plan(train=path), "added_mb": (peak_bytes() - before) / 1e6}
        result["raw_mb"] = NUM_IMAGES * np.prod(SHAPE).item() / 1e6
        repeats = range(5 if path.is_file() else 1)  # Short times are noisy, so take the best.
        if path.is_file():
            result["plan"] = min(plan(train=path) for _ in repeats)
            result["plan_with_test_split"] = min(plan(train=path, test=small) for _ in repeats)
        for key, decode in {"read_and_hash": True, "without_decoding": False}.items():
            result[key] = min(read_and_hash(path, decode=decode) for _ in repeats)
    print(result := {key: round(value, 2) for key, value in result.items()})
    write_json(RESULTS, (read_json_or_none(RESULTS) or {}) | {kind: result})


if __name__ == "__main__":
    main(sys.argv[1])

"""Benchmark the simulation engines: startup, message overhead and scaling to 1,000 clients.

python benchmarks/speed/engines.py [--part start|messages|clients] [--json FILE]

Each measurement runs in a separate process. The echo app uses only Flower, so the difference from
it is fedkd's overhead. Without --part, all three parts run (about ten minutes).
"""

from __future__ import annotations

import argparse
import json
import os
import platform
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from importlib import metadata
from pathlib import Path
from typing import Any

import numpy as np

ROOT = Path(__file__).resolve().parents[2]
CHILD = ROOT / "benchmarks" / "speed" / "engine_metrics.py"
STARTS = 5
SIZES = (125, 250, 500, 1000)
CLIENTS = 100
Metrics = dict[str, Any]


def measure(name: str, clients: int = CLIENTS) -> Metrics:
    """Run one measurement in a fresh process and a temporary working directory."""
    environment = {**os.environ, "OMP_NUM_THREADS": "1", "PYTHONPATH": str(ROOT)}
    environment |= {"FLWR_TELEMETRY_ENABLED": "0", "RAY_USAGE_STATS_ENABLED": "0"}
    with tempfile.TemporaryDirectory() as out:
        output_file = Path(out) / "metrics.json"
        command = [sys.executable, str(CHILD), name, str(clients), out, str(output_file)]
        subprocess.run(
            command,
            check=True,
            cwd=out,
            env=environment,
            stdout=subprocess.DEVNULL,
            stderr=None if "FEDKD_NOISY" in os.environ else subprocess.DEVNULL,
        )
        metrics: Metrics = json.loads(output_file.read_text())
        return metrics


def part_start() -> tuple[Metrics, str]:
    """Time the startup of each engine, taking the best of five runs to reduce noise."""
    names = {"inline": ("start_inline", 4), "plain": ("echo_plain", 2), "ours": ("echo_ours", 2)}
    timings = [{key: measure(*args) for key, args in names.items()} for _ in range(STARTS)]
    best = {
        key: min(repeat[key].get("first_reply", repeat[key]["seconds"]) for repeat in timings)
        for key in names
    }
    rows = [
        ("inline, quickstart, time to first request", f"{best['inline']:.1f}", "3"),
        ("plain Flower on Ray, 2 echo clients", f"{best['plain']:.1f}", ""),
        ("fedkd on Ray, 2 echo clients", f"{best['ours']:.1f}", ""),
        ("fedkd overhead", f"{best['ours'] - best['plain']:+.1f}", "1"),
    ]
    return {"repeats": timings, "best": best}, table(("start-up", "seconds", "target"), rows)


def part_messages() -> tuple[Metrics, str]:
    metrics = {name: measure(name) for name in ("echo_plain", "echo_ours")}
    metrics["inline"] = measure("light_inline")
    plain = metrics["echo_plain"]["round"]

    def row(title: str, seconds: float, ratio: bool) -> tuple[str, ...]:
        per_client = f"{seconds / CLIENTS * 1000:.2f}"
        return (title, f"{seconds:.3f}", per_client, f"{seconds / plain:.2f}" if ratio else "")

    rows = [
        row("plain Flower on Ray, echo", plain, True),
        row("fedkd on Ray, echo", metrics["echo_ours"]["round"], True),
        row("inline, echo", metrics["inline"]["echo"], False),
        row("inline, describe", metrics["inline"]["round"], False),
    ]
    headers = (f"{CLIENTS} clients", "s per round", "ms per client", "ratio to Flower (≤ 1.2)")
    return metrics, table(headers, rows)


def part_clients() -> tuple[Metrics, str]:
    runs = [measure("many_inline", size) for size in SIZES]
    # Fit CPU time, which is less sensitive to machine load than wall time.
    exponent = float(np.polyfit(np.log(SIZES), np.log([run["cpu"] for run in runs]), 1)[0])
    rows = [
        (
            str(run["clients"]),
            f"{run['seconds']:.1f}",
            f"{run['cpu']:.1f}",
            f"{run['cpu'] / run['clients'] * 1000:.0f}",
            f"{run['memory']:.2f}",
        )
        for run in runs
    ]
    headers = ("clients (inline)", "wall s", "CPU s", "ms per client", "peak GB (≤ 4)")
    text = table(headers, rows) + f"\nCPU time scales as clients^{exponent:.2f}\n"
    return {"runs": runs, "exponent": exponent}, text


def table(headers: tuple[str, ...], rows: Sequence[tuple[str, ...]]) -> str:
    """Format a Markdown table with all columns but the first right-aligned."""
    lines = [headers, ("---", *("---:" for _ in headers[1:])), *rows]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines) + "\n"


def environment() -> Metrics:
    packages = ("flwr", "ray", "torch", "numpy")
    return {
        "python": platform.python_version(),
        "system": platform.system(),
        "cores": os.cpu_count(),
        "load": os.getloadavg()[0],
        "packages": {name: metadata.version(name) for name in packages},
    }


PARTS = {"start": part_start, "messages": part_messages, "clients": part_clients}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--part", choices=PARTS)
    parser.add_argument("--json", type=Path)
    arguments = parser.parse_args()
    result: Metrics = {"environment": environment()}
    print(f"load {result['environment']['load']:.1f} on {os.cpu_count()} cores\n")
    for name in [arguments.part] if arguments.part else PARTS:
        result[name], text = PARTS[name]()
        print(text, flush=True)
    if arguments.json:
        arguments.json.write_text(json.dumps(result, indent=1) + "\n")


if __name__ == "__main__":
    main()

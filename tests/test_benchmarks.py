"""Benchmarks exclude JIT compilation from every implementation's time."""

from __future__ import annotations

import os
from importlib import import_module
from types import SimpleNamespace
from unittest.mock import patch

import torch

from benchmarks import problems


def test_transport_benchmark_excludes_the_warmup_call(monkeypatch):
    with patch.dict(os.environ):  # the script sets thread limits on import
        transport = import_module("benchmarks.transport")
    elapsed = []

    def jitted_solver(problem):
        durations = iter([60.0])

        def run():
            elapsed.append(next(durations, 0.125))
            return torch.ones(len(problem.logits)), problem.logits

        return run

    monkeypatch.setattr(problems, "time", SimpleNamespace(process_time=lambda: sum(elapsed)))
    monkeypatch.setattr(transport, "gemm_gflops", lambda *_: 1.0)
    monkeypatch.setattr(transport, "ours", jitted_solver)
    monkeypatch.setattr(transport, "public_loss", jitted_solver)
    monkeypatch.setattr(transport, "PEERS", {"peer": (jitted_solver, 1e9)})
    rows = transport.rows_of(problems.Case(8, 2, 1), repeats=3)
    assert {row["solver"]: row["milliseconds"] for row in rows} == dict.fromkeys(
        [transport.OURS, transport.PUBLIC, "peer"], 125
    )

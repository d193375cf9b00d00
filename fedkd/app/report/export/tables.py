"""Export a run's metrics as a CSV or Parquet table."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pandas as pd

from fedkd._utils.files import write_text
from fedkd.app.report.summary import Summary, SummaryRow

Cell = str | float | None


def write_csv(metrics: Summary, file: Path) -> None:
    """Write one row per model, client and metric, at full precision."""
    write_text(file, _metrics_frame(metrics).to_csv(index=False))


def write_parquet(metrics: Summary, file: Path) -> None:
    """Write the table of :func:`write_csv` as a Parquet file with typed columns."""
    file.parent.mkdir(parents=True, exist_ok=True)
    _metrics_frame(metrics).to_parquet(file)


def _metrics_frame(metrics: Summary) -> pd.DataFrame:
    """Return the metrics as a long-format table.

    The columns are ``model``, ``kind`` (method or baseline), ``client`` (empty for the pooled test
    set), ``epsilon`` (infinite without DP), ``metric``, ``mean`` with the 95 % interval ``low`` to
    ``high``, the paired ``difference`` from the baseline method with its interval, and one column
    per seed.
    """
    frame = pd.DataFrame(row for model in metrics.models for row in _records(model, metrics))
    return frame.astype(dict.fromkeys(frame.loc[:, "mean":], float))


def _records(model: SummaryRow, metrics: Summary) -> Iterator[dict[str, Cell]]:
    """Yield one record per metric for the pooled test set, then for each client's test set."""
    kind = "method" if model.is_method else "baseline"
    for client, by_metric in {"": model.metrics, **model.clients}.items():
        for name, stats in by_metric.items():
            if stats.interval is None:
                continue
            difference = None if client else model.paired.get(name)
            change = difference.interval if difference else None
            row: dict[str, Cell] = {"model": model.name, "kind": kind, "client": client}
            row |= {"epsilon": model.epsilon, "metric": name, "mean": stats.interval.mean}
            row["low"], row["high"] = stats.interval.bounds or (None, None)
            row["difference"] = change.mean if change else None
            bounds = change.bounds if change else None
            row["difference low"], row["difference high"] = bounds or (None, None)
            yield row | {f"seed {s}": v for s, v in zip(metrics.seeds, stats.values, strict=True)}

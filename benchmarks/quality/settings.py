"""The datasets, partitions and models that several quality benchmarks share."""

import os
from pathlib import Path
from typing import Any

from benchmarks.quality.clinical_schemas import LABELS, SCHEMAS
from fedkd._utils.files import write_json

MINILM = {"model": "encoder", "name": "sentence-transformers/all-MiniLM-L6-v2"}
PARTITIONS = {"non-iid": {"by": "dirichlet", "alpha": 0.1}, "iid": {"by": "iid"}}
MLP = {"model": "mlp"}
BOW = {"model": "bow"}


def data_tables(dataset: str, folder: Path) -> dict[str, Any]:
    """Return the ``[data]`` and ``[clients]`` tables, writing any files that they need."""
    if dataset in SCHEMAS:
        write_json(folder / "schema.json", {"fields": SCHEMAS[dataset]})
        sites = sorted(Path(os.environ["FEDKD_DATA"], dataset).glob("*.csv"))
        data = {"source": list(map(str, sites)), "label_column": LABELS[dataset]}
        data |= {"input_type": "table", "schema": str(folder / "schema.json")}
        return {"data": data | {"on_bad_cells": "repair"}}
    if dataset == "amazon_domains":
        data = {"source": str(Path(os.environ["FEDKD_DATA"], dataset)), "domain_column": "domain"}
        return {"data": data, "clients": {"count": 14, "partition": {"by": "domain"}}}
    clients = {"count": 10, "partition": PARTITIONS["non-iid"]}
    return {"data": {"source": dataset}, "clients": clients}


def method(name: str, display_name: str | None = None, **settings: Any) -> dict[str, Any]:
    """Return a ``[[method]]`` table whose result name does not depend on its settings."""
    return {"name": name, "display_name": display_name or name, **settings}

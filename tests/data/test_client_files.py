"""One data file per client, in scenarios and in ``fedkd init``."""

from pathlib import Path

import pytest
from typer.testing import CliRunner

from fedkd.app.cli.app import app
from fedkd.app.scenario.load import load_scenario, parse_scenario
from fedkd.data.split.federated_data import split_federation
from fedkd.errors import DataError, ScenarioError
from tests.errors import raises

NAMES = ["south", "north", "contest"]
FILES = [f"sites/{name}.csv" for name in NAMES]


@pytest.fixture(autouse=True)
def _files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("sites").mkdir()
    for name, file in zip(NAMES, FILES, strict=True):
        rows = [f"{name} text {i},{'ab'[i % 2]},r{i % 4}\n" for i in range(40)]
        Path(file).write_text("".join(["text,label,region\n", *rows]))


def scenario(clients=None, **data):
    data = {"source": FILES, "transfer": {"from": "train", "max_samples": 20}} | data
    values = {"name": "files", "data": data, "method": [{"name": "cross-entropy"}]}
    return parse_scenario(values | ({"clients": clients} if clients else {}), "files.toml")


def origins(config):
    """Return each client's name and the files that its samples come from."""
    clients = split_federation(config.data, config.labels, config.clients, 0).clients
    return [(c.name, {t.split()[0] for t in (*c.train.text, *c.test.text)}) for c in clients]


@pytest.mark.parametrize("clients", [None, {"count": 3}, {"partition": {"by": "source"}}])
def test_each_file_is_one_client_in_the_listed_order(clients):
    assert origins(scenario(clients)) == [(name, {name}) for name in NAMES]


@pytest.mark.parametrize("clients", [{"count": 2}, {"partition": {"by": "iid"}}])
def test_client_files_are_pooled_if_client_count_or_partition_is_overridden(clients):
    assert all(files == set(NAMES) for _, files in origins(scenario(clients)))


def test_conflicting_settings_and_empty_clients_are_rejected():
    with raises(ScenarioError, key="clients.count", value=2):
        scenario({"count": 2, "partition": {"by": "source"}})
    with raises(ScenarioError, key="data.domain_column"):
        scenario(domain_column="region")
    with raises(DataError, key="data.source"):
        origins(scenario(transfer={"from": "train", "max_samples": 94}))


@pytest.mark.slow
@pytest.mark.parametrize("arguments", [["sites"], sorted(FILES), [*sorted(FILES), "other.toml"]])
def test_init_creates_one_client_per_file(arguments):
    CliRunner().invoke(app, ["init", *arguments], catch_exceptions=False)
    file = "other.toml" if "other.toml" in arguments else "sites.toml"
    assert origins(load_scenario(file)) == [(name, {name}) for name in sorted(NAMES)]

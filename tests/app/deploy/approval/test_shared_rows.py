"""A job has only rows that the user declared public, whichever command wrote its scenario."""

import base64
import json
import re
from pathlib import Path

import pandas as pd
import pytest
from typer.testing import CliRunner

import fedkd
from fedkd.app.cli.app import app
from fedkd.app.deploy.scheduler import prepare_job
from fedkd.app.deploy.submit import JobClient
from fedkd.app.scenario.load import dump_scenario
from fedkd.errors import ScenarioError
from fedkd.federation.protocol.job import Job
from tests.app.deploy.federation import enroll
from tests.app.deploy.jobs import read_job
from tests.app.deploy.reviews import reviews
from tests.data.types.pictures import write_folder
from tests.errors import raises


def rows(marker: str) -> pd.DataFrame:
    """Return 100 rows, each with its own word that starts with ``marker``."""
    frame = pd.DataFrame(reviews(100, marker), columns=["text", "label"])
    words = [marker + first + second for first in "abcdefghij" for second in "abcdefghij"]
    return frame.assign(text=frame.text + " " + words, note=words, size=[1.5, 2, 3, 7.5] * 25)


@pytest.fixture(autouse=True)
def _files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    enroll(tmp_path, "ab")
    for name, marker in (("a", "canarya"), ("b", "canaryb"), ("public", "open")):
        rows(marker).to_csv(f"{name}.csv", index=False)


def init(options: str) -> Path:
    result = CliRunner().invoke(app, f"init {options} job.toml", catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return Path("job.toml")


def submit(file: Path, *overrides: str) -> tuple[dict[str, int], int]:
    """Return the rows that a job says it sends, and the number of canaries in its bytes."""
    server = Path("server").resolve()
    status = prepare_job(server, dump_scenario(read_job(file, overrides).experiments[0]))
    content = (server / status.runs[0]).with_name("job.json").read_bytes()
    public = Job.from_bytes(content).public[0]
    assert not public.test
    original = public.transfer[: len(public.transfer) - public.num_augmented]
    assert len({*original.content_keys()}) == sum(status.shared.values())
    fields = json.loads(content)["public"]["0"].values()
    content += b"".join(base64.b64decode(field) for field in fields if isinstance(field, str))
    return status.shared, len(set(re.findall(rb"canary[a-j]{3}", content)))


@pytest.mark.slow
def test_scenario_of_a_fit_sends_only_its_public_texts():
    sites = {name: rows(f"canary{name}")[["text", "label"]] for name in "ab"}
    settings = {"data.transfer": list(rows("open").text), "baseline": [], "algorithm.rounds": 1}
    settings |= {"run.baselines": False, "student.epochs": 1, "teacher.epochs": 1}
    result = fedkd.fit(sites, "label", overrides=settings)
    assert submit(result.folder / "0/scenario.toml") == ({"data.transfer.source": 100}, 0)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "shared"),
    [
        ("--text text", {}),
        ("--text text --public public.csv", {"data.transfer.source": 100}),
        ("--text text --public-samples 60", {"data.source": 60}),
        ("--text text,note --public public.csv", {"data.transfer.source": 100}),
        ("--text text,note --public-samples 60", {"data.source": 60}),
    ],
)
def test_scenario_from_init_sends_only_the_declared_texts(options, shared):
    file = init(f"a.csv b.csv --label label {options}")
    assert submit(file) == (shared, shared.get("data.source", 0))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("transfer", "count"), [("source='public.csv'", 0), ("from='train', max_samples=60", 60)]
)
def test_table_has_no_categories_of_the_rows_that_stay(transfer, count):
    data = f"data={{source=['a.csv', 'b.csv'], input_type='table', transfer={{{transfer}}}}}"
    file = init("a.csv b.csv --label label --text text")
    _, found = submit(file, data, "data.input_columns=['note', 'size']", "teacher={}", "student={}")
    assert found == count


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "overrides", "keys"),
    [
        ("a.csv b.csv --text text", [], []),
        ("a.csv b.csv --text text", ["server.max_samples=40"], ["server.from"]),
        ("a.csv b.csv --text text", ["server.source='public.csv'"], ["server.source"]),
        ("table.csv --clients 2", [], ["data.schema"]),
    ],
)
def test_job_names_what_reveals_the_rows_that_stay(options, overrides, keys):
    rows("canary")[["size", "label"]].assign(ward=[*"vwxyz"] * 20).to_csv("table.csv", index=False)
    scenario = read_job(init(f"{options} --label label"), overrides).experiments[0]
    status = prepare_job(Path("server").resolve(), dump_scenario(scenario))
    assert (status.shared, status.indirect) == ({}, keys)


@pytest.mark.slow
def test_only_the_declared_images_are_sent():
    write_folder(Path("photos"), 120)
    assert submit(init("photos --clients 2 --public-samples 60"))[0] == {"data.source": 60}


@pytest.mark.parametrize("test_size", [0.2, 0])
def test_topic_job_sends_only_the_declared_documents(test_size):
    file = init("a.csv b.csv --text text --topics 2 --clients 2")
    setting = f"data.test_size={test_size}"
    assert submit(file, setting) == ({}, 0)
    with raises(ScenarioError, key="data.transfer.from"):
        submit(file, setting, "data.transfer={from='train'}")
    assert submit(file, setting, "topics.public_fraction=0.3") == ({"data.source": 60}, 60)


def test_submit_names_the_rows_but_prints_only_the_id_to_stdout(monkeypatch):
    server = Path("server").resolve()
    monkeypatch.setattr(
        JobClient, "submit", lambda _, job, parent="": prepare_job(server, dump_scenario(job))
    )
    file = init("a.csv b.csv --label label --text text --public-samples 60")
    result = CliRunner().invoke(
        app, f"deploy submit server {file} --set algorithm.name=one-shot", catch_exceptions=False
    )
    assert re.fullmatch(r"[0-9a-f]{16}\n", result.stdout)
    assert "60" in result.stderr and "data.source" in result.stderr

"""A table that gains a column still has the same people."""

import pytest

from fedkd.app.deploy.approval.data_version import refresh_data
from fedkd.app.deploy.approval.new_budget import start_new_budget
from fedkd.app.deploy.approval.sample_keys import earlier_keys
from fedkd.app.prepare.deployed.classifier_setup import read_labeled_file
from fedkd.federation.client_settings import PrivateFile
from fedkd.federation.deployment_settings import read_client_settings
from fedkd.federation.splits import Splits
from tests.app.deploy.coordinator import FIXED_NOISE, ask
from tests.app.deploy.jobs import approve
from tests.app.deploy.wards import AGE, ROWS, WARD, deploy, offer

DOSE = AGE | {"name": "dose"}


def gain_column(client, rows):
    lines = (row.replace(",", f",{index},", 1) for index, row in enumerate(rows))
    (client / "a.csv").write_text("\n".join(["age,dose,ward,label", *lines]))


@pytest.mark.parametrize(("shift", "code"), [(0, "budget_carried_over"), (40, "budget_started")])
def test_only_other_rows_get_a_new_budget(tmp_path, shift, code):
    client = deploy(tmp_path, FIXED_NOISE)
    approve(client, job := offer(client))
    ask(client, job.runs[0], "train")
    gain_column(client, [f"{int(row[:2]) + shift}{row[2:]}" for row in ROWS])
    assert start_new_budget(client, "", print).code == code


def test_rows_of_an_earlier_job_are_still_known(tmp_path):
    client = deploy(tmp_path, "")
    approve(client, first := offer(client))
    gain_column(client, [*ROWS, "77,1,good"])
    refresh_data(client)
    (tmp_path / "server/public.csv").write_text(
        "\n".join(["age,dose,ward", *(f"{age},{age % 7},{1 + age % 2}" for age in range(60))])
    )
    approve(client, job := offer(client, AGE, DOSE, WARD))
    data = read_client_settings(client).data
    table, _ = read_labeled_file(PrivateFile.find(client, "data.path", data.path), data)
    state = client / "state"
    keys = earlier_keys(state, table.inputs)
    seen = Splits(state).look_up([first.id], state / job.id / "0/private.jsonl", keys)
    assert seen["used"].tolist() == [True] * len(ROWS) + [False]

"""A client that inflates its weight, and a server that tries to fill a client's ledger."""

import pytest

from fedkd._utils.files import read_json
from fedkd.app.deploy.enrollment import admit
from fedkd.app.engines.inline import InlineGrid
from fedkd.errors import ReleaseError
from fedkd.federation.protocol.messages import read_refusal, request_content
from tests.app.deploy.jobs import approve, deployed_client_app, run_job, submit
from tests.app.deploy.reviews import configure, deploy_reviews, reviews, write_csv
from tests.errors import assert_refused


@pytest.mark.slow
def test_client_cannot_take_over_the_student_by_overstating_its_size(tmp_path):
    attacker = deploy_reviews(root := tmp_path / "site", names="abcd")
    for client in attacker.parent.iterdir():
        configure(client, teacher={"model": "bow"})
    flipped = [(text, "good" if label == "bad" else "bad") for text, label in reviews(40, "a")]
    write_csv(attacker / "private.csv", flipped)
    configure(attacker, data={"path": "private.csv", "num_samples": 10**6})
    write_csv(root / "server" / "public.csv", reviews(300, "public"))

    def accuracy(agreed_size):
        admit(root / "server", attacker / "application.json", agreed_size)
        transfer = "data.transfer.from=train", "data.transfer.max_samples=99"
        job = submit(root, "data.labeled=true", "student.epochs=30", *transfer)
        return read_json(run_job(root, job).result)["methods"]["cross-entropy"]["accuracy"]

    assert accuracy(10**6) < 0.3, "without a cap, the attack must work"
    assert accuracy(50) > 0.8


def test_long_request_ids_never_reach_the_ledger(tmp_path):
    client = deploy_reviews(root := tmp_path / "site")
    approve(client, job := submit(root))
    grid = InlineGrid(deployed_client_app(root, "a"), 1, {"seed": 0, "run-folder": job.runs[0]})

    def describe(request_id):
        content = request_content({"request_id": request_id, "attempt": 0})
        message = grid.create_message(content, "query.describe", *grid.get_node_ids(), "")
        return next(iter(grid.send_and_receive([message]))).content

    for index in range(20):
        assert_refused(describe(f"{index:0900000}"), ReleaseError, key="request_id")
    assert read_refusal(describe("describe/0")) is None
    assert sum(file.lstat().st_size for file in client.rglob("*.*")) < 100_000

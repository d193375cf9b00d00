"""A multi-round run in which one client declines co-distillation."""

from pathlib import Path

import pytest

from fedkd._utils.files import read_json
from fedkd.app.scenario.config import Scenario
from fedkd.federation.run_directory import RunDirectory
from tests.end_to_end.small import run, small
from tests.errors import events

pytestmark = pytest.mark.slow


def three_rounds(out: Path) -> Scenario:
    """Return a three-round scenario in which the last client opts out of co-distillation.

    All clients pretrain on the server's data and evaluate the final student.
    """
    return small(
        out,
        public=True,
        method=[{"name": "cross-entropy"}],
        algorithm={"rounds": 3},
        clients={"count": 4, "partition": {"by": "domain"}, "evaluate_student": True},
        server={
            "max_samples": 100,
            "use_as_teacher": False,
            "warm_start": False,
            "pretrain_teachers": True,
        },
        privacy={"override": [{"clients": ["work"], "allow": ["defaults", "-codistillation"]}]},
        chunk_size=128,  # The predictions are sent in two chunks.
    )


@pytest.fixture(scope="module")
def inline(tmp_path_factory: pytest.TempPathFactory) -> RunDirectory:
    return run(three_rounds(tmp_path_factory.mktemp("inline")))


def test_client_declining_codistillation_keeps_teacher_while_others_train(
    inline: RunDirectory,
) -> None:
    metrics = [round_["clients"] for round_ in read_json(inline.result)["rounds"]]
    assert metrics[0]["work"] == metrics[2]["work"] and metrics[0]["food"] != metrics[2]["food"]
    trained = [e["client"] for e in inline.records("ledger") if e["kind"] == "codistill"]
    assert len(trained) == 6 and "work" not in trained
    assert events(inline, code="consensus_refused", clients=["work"])

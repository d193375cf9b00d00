"""The resources that Ray reserves for each model."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from fedkd.algorithms.anchored import TEACHING, VALIDATION
from fedkd.app.engines.machine import MachineResources
from fedkd.app.engines.placement import (
    client_task_options,
    embedding_request,
    find_shortage,
    plan_placement,
    ray_request,
)
from fedkd.app.run.run_files import prepare_run
from fedkd.app.scenario.config import Scenario
from fedkd.app.scenario.execution import ExecutionConfig
from fedkd.errors import EngineError, ScenarioError
from fedkd.federation.protocol.input_encoding import iter_chunks
from fedkd.federation.protocol.messages import request_content
from tests.end_to_end.small import small
from tests.errors import raises
from tests.federation.step_requests import SEND, STEP, StepRequest
from tests.topics.small_run import clustered_topics

MACHINE = MachineResources(cores=16, gpus=("A100", "H100"), memory=64e9)
TRANSFORMER = {"model": "transformer"}
TABLES = {"num_cpus": 2, "teacher": {"num_gpus": 0.5}, "models": {"bow": {"num_gpus": 0}}}


@pytest.mark.parametrize(
    ("run", "model", "has_gpus", "expected"),
    [
        ({}, TRANSFORMER, True, [1, 1, 0]),
        ({}, TRANSFORMER, False, [1, 0, 0]),
        ({}, {"model": "bow"}, True, [1, 0, 0]),
        ({"device": "cuda"}, TRANSFORMER, False, [1, 1, 0]),
        ({"device": "cpu", "threads": 4}, TRANSFORMER, True, [4, 0, 0]),
        ({"resources": TABLES}, TRANSFORMER, True, [2, 0.5, 0]),
        ({"resources": TABLES | {"memory_gb": 2}}, {"model": "bow"}, True, [2, 0, 2e9]),
    ],
)
def test_most_specific_resources_apply(run, model, has_gpus, expected):
    request = ray_request(ExecutionConfig(**run), "teacher", model, has_gpus=has_gpus)
    assert [demand.amount for demand in request.values()] == expected


@pytest.mark.parametrize(
    ("run", "model", "own", "embedding"),
    [
        ({}, {"model": "encoder"}, 0, [1]),
        ({}, {"model": "backbone"}, 0, [1]),
        ({}, {"model": "backbone", "fine_tune": True}, 1, []),
        ({"resources": TABLES}, {"model": "encoder"}, 0, [0.5]),
        ({"resources": {"num_gpus": 0}}, {"model": "encoder"}, 0, []),
        ({"device": "cpu"}, {"model": "encoder"}, 0, []),
    ],
)
def test_frozen_encoders_get_their_gpu_only_for_embedding(run, model, own, embedding):
    arguments = ExecutionConfig(**run), "teacher", model
    assert ray_request(*arguments, has_gpus=True)["GPU"].amount == own
    assert [
        gpu.amount for gpu in embedding_request(*arguments, has_gpus=True).values()
    ] == embedding


@pytest.mark.parametrize(("resources", "expected"), [({}, 0.1666), (TABLES, 0.5)])
def test_models_share_a_gpu_unless_a_table_says_otherwise(resources, expected):
    run = ExecutionConfig(resources=resources)
    for request, model in ((ray_request, TRANSFORMER), (embedding_request, {"model": "encoder"})):
        assert request(run, "teacher", model, has_gpus=True, per_gpu=6)["GPU"].amount == expected


def test_a_single_node_must_meet_all_demands():
    request = ray_request(ExecutionConfig(threads=4), "student", TRANSFORMER, has_gpus=True)
    assert find_shortage(request, [{"CPU": 8}, {"CPU": 1, "GPU": 1}]) == request["GPU"]
    assert find_shortage(request, [{"CPU": 4, "GPU": 1}]) is None


@pytest.mark.parametrize(
    ("resources", "key"),
    [
        ({"student": {"num_gpus": 3}}, "student.num_gpus"),
        ({"num_cpus": 17}, "num_cpus"),
        ({"models": {"bow": {"memory_gb": 65}}}, "models.bow.memory_gb"),
        ({"num_cpus": 1.5}, "num_cpus"),
        ({"teacher": {"num_gpus": 1.5}}, "teacher.num_gpus"),
        ({"models": {"transfomer": {}}}, "models"),
        ({"models": {"bow": {"gpus": 1}}}, "models.bow.gpus"),
    ],
)
def test_impossible_resource_request_is_rejected(resources, key):
    with raises(ScenarioError, key=f"run.resources.{key}"):
        plan_placement(small(Path(), run={"backend": "ray", "resources": resources}), MACHINE)


def test_missing_gpu_is_blamed_on_the_device():
    scenario = small(Path(), student=TRANSFORMER, run={"backend": "ray", "device": "cuda"})
    with raises(ScenarioError, key="run.device", value="cuda"):
        plan_placement(scenario, MachineResources(cores=16, gpus=(), memory=64e9))


def test_malformed_address_is_blamed_on_its_source(monkeypatch):
    monkeypatch.setenv("RAY_ADDRESS", "ray://head:10001")
    with raises(EngineError, key="RAY_ADDRESS", code="invalid_address"):
        plan_placement(small(Path(), run={"backend": "ray"}))
    with raises(EngineError, key="run.resources.address", code="invalid_address"):
        plan_placement(small(Path(), run={"backend": "ray", "resources": {"address": "head"}}))


def test_request_gets_the_resources_of_the_model_that_it_runs(tmp_path):
    scenario = small(tmp_path)
    folder = prepare_run(scenario, 0)
    for message_type, fields, role in (
        (SEND, {"input": "generator"}, "teacher"),
        (SEND, {"input": "student", "structure": "hash"}, "student"),
        (STEP, StepRequest(VALIDATION, 1).fields, "student"),
        (STEP, StepRequest(TEACHING, 1).fields, "teacher"),
    ):
        metadata = SimpleNamespace(message_type=message_type)
        message = SimpleNamespace(metadata=metadata, content=request_content(fields))
        assert client_task_options(scenario, folder, ["a"], 0, message)["role"] == role


@pytest.mark.parametrize(
    ("teacher", "student", "expected"),
    [
        ("bow", "bow", [0, 0, 0]),
        ("bow", "transformer", [1, 1, 1]),
        ("transformer", "bow", [0, 0.5, 0.5]),
        ("transformer", "transformer", [1, 0.5, 0.5]),
    ],
)
def test_every_step_that_runs_a_deep_model_reserves_a_gpu(teacher, student, expected, tmp_path):
    folder = prepare_run(small(tmp_path), 0)  # Only its schedule is read.
    scenario = small(tmp_path, public=True, teacher={"model": teacher}, student={"model": student})
    run = ExecutionConfig(resources=TABLES)
    for step, share in zip((VALIDATION, TEACHING, "local_evaluation"), expected, strict=True):
        content = request_content(StepRequest(step, 1).fields)
        message = SimpleNamespace(metadata=SimpleNamespace(message_type=STEP), content=content)
        task = client_task_options(scenario, folder, ["a"], 0, message)
        assert ray_request(run, task["role"], task["model"], has_gpus=True)["GPU"].amount == share


def task_options(scenario, folder, message_type, fields):
    metadata = SimpleNamespace(message_type=message_type)
    message = SimpleNamespace(metadata=metadata, content=request_content(fields))
    return client_task_options(scenario, folder, ["a"], 0, message)


def test_resources_are_those_of_the_teacher_that_the_plan_chooses(tmp_path):
    values = small(tmp_path, public=True).model_dump(
        by_alias=True, exclude_unset=True, include={"name", "data", "clients"}
    )
    scenario = Scenario(**values, student={"model": "encoder"}, privacy={"epsilon": 3.0})
    task = task_options(scenario, prepare_run(small(tmp_path), 0), SEND, {"input": "generator"})
    assert (task["role"], task["model"]["model"]) == ("teacher", "encoder")


@pytest.mark.slow
def test_request_that_runs_no_network_reserves_no_gpu(tmp_path):
    deep = small(tmp_path, public=True, teacher=TRANSFORMER, student=TRANSFORMER)
    classifier = deep, prepare_run(small(tmp_path), 0)
    own = {"model": "module", "factory": "torch.nn:Linear"}
    module = small(tmp_path, public=True, teacher=own, student=own), classifier[1]
    clusters = clustered_topics(tmp_path), prepare_run(clustered_topics(tmp_path), 0)
    first, last = (chunk | {"structure": "hash"} for chunk in iter_chunks(bytes(5), 3))
    for run, message_type, fields, expected in (
        (classifier, SEND, last | {"input": "student"}, 0),
        (classifier, SEND, first | {"input": "final_student"}, 0),
        (classifier, SEND, last | {"input": "final_student"}, 1),  # is evaluated
        (classifier, "query.secagg_shares", {}, 0),
        (classifier, STEP, StepRequest(TEACHING, 1).fields, 1),
        (classifier, STEP, StepRequest(VALIDATION, 1).fields, 1),
        (module, SEND, first | {"input": "student"}, 0),
        (module, SEND, last | {"input": "student"}, 1),  # is built, which calls `forward`
        (module, STEP, StepRequest("class_sums", 0).fields, 1),
        (module, "query.secagg_shares", {}, 0),
        (clusters, STEP, StepRequest("center_sums", 1).fields, 0),
    ):
        task = task_options(*run, message_type, fields)
        needs = {key: task[key] for key in ("role", "model", "uses_gpu")}
        assert ray_request(ExecutionConfig(), **needs, has_gpus=True)["GPU"].amount == expected

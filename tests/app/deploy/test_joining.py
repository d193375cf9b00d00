"""A site learns when it joins, or approves a later job, whether it can take part."""

import json
import os
import re
import shlex
import shutil
from pathlib import Path

import huggingface_hub
import pytest
import tomli_w
import yaml
from typer.testing import CliRunner

import fedkd
from fedkd._utils.files import write_json
from fedkd.app.cli.app import app
from fedkd.app.deploy import enrollment
from fedkd.app.deploy.approval.decisions import approve_job, check_client, receive_job, review_job
from fedkd.app.deploy.approval.job_plan import JobPlan
from fedkd.app.deploy.job_creation import create_job
from fedkd.app.run.job_export import export_job
from fedkd.app.scenario.load import read_scenario
from fedkd.errors import DeployError, ModelError, PolicyError
from fedkd.federation.privacy.policy import read_client_policy
from fedkd.federation.protocol.roster import read_roster
from fedkd.models.hf import hub
from fedkd.models.hf.transformer import Transformer
from fedkd.models.serialization import read_weights, write_weights
from tests.app.deploy.fetching import download
from tests.app.deploy.jobs import details, run_job
from tests.app.deploy.reviews import configure, reviews, write_csv
from tests.errors import assert_error, codes, raises
from tests.fake_hub import serve_hub
from tests.tiny_bert import write_tiny_bert

NAME = "owner/bert"
NORTH = Path("clients/north")
TEXTS = [text for text, _ in reviews(60, "public")]
TRANSFORMER = {"model": "transformer", "name": NAME, "max_steps": 2}
ENCODER = {"model": "encoder", "name": NAME, "max_steps": 2}
JOB = {
    "name": "reviews",
    "clients": {"count": 1, "evaluate_student": False},
    "labels": {"keep": ["bad", "good"]},
    "data": {"source": "public.csv", "labeled": False, "transfer": {"num_augmented": 0}},
    "algorithm": {"name": "one-shot"},
}


@pytest.fixture(scope="module")
def checkpoint(tmp_path_factory) -> Path:
    return Path(write_tiny_bert(tmp_path_factory.mktemp("bert"), TEXTS))


@pytest.fixture(autouse=True)
def cache(tmp_path, monkeypatch):
    """Work on a machine without Hub access, and return its empty Hub cache."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_CACHE", str(tmp_path / "cache"))
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_OFFLINE", True)
    write_csv(Path("north.csv"), reviews(40, "north"))
    Path("public.csv").write_text("\n".join(["text", *TEXTS]))
    hub.download_model.cache_clear()
    yield tmp_path / "cache"
    hub.download_model.cache_clear()


def cli(command: str) -> str:
    umask = os.umask(0o022)
    try:
        result = CliRunner().invoke(app, command, catch_exceptions=False)
    finally:
        os.umask(umask)
    assert result.exit_code == 0, result.output
    return result.output


def invite(**tables) -> None:
    job = {key: table for key, table in (JOB | tables).items() if table is not None}
    Path("job.toml").write_text(tomli_w.dumps(job))
    cli("deploy invite server north --server localhost --job job.toml")


def join(options: str = "", privacy: str = "--without-dp") -> str:
    file = Path("server/invitations/north.json").absolute()
    options += f" --fingerprint {enrollment.Invitation.read(file).fingerprint} {privacy} --yes"
    return cli(f"deploy join {NORTH} {file} --data north.csv --set min_reply_seconds=0 {options}")


def submit(*overrides: str):
    """Admit the site if that is still to do, and return a new job."""
    if not (NORTH / "roster.json").is_file():
        cli(f"deploy admit server {NORTH}/application.json")
        fingerprint = read_roster(Path("server")).fingerprint
        cli(f"deploy trust {NORTH} server/roster.json --fingerprint {fingerprint}")
    return create_job(Path("server"), read_scenario("job.toml", overrides))


def follow(advice: str, checkpoint: Path) -> None:
    """Run the advice's download on a connected machine, and copy the result into the Hub cache."""
    command = shlex.split(re.findall(r"`hf download (.*?)`", advice)[-1])
    name = command[0]
    target = command[command.index("--cache-dir") + 1]
    with serve_hub(name, checkpoint) as served, pytest.MonkeyPatch.context() as patch:
        patch.setattr(huggingface_hub.constants, "HF_HUB_OFFLINE", False)
        huggingface_hub.snapshot_download(name, cache_dir=target, endpoint=served.address)
    shutil.copytree(target, huggingface_hub.constants.HF_HUB_CACHE, dirs_exist_ok=True)
    hub.download_model.cache_clear()  # The next command is a new process.


@pytest.mark.slow
@pytest.mark.parametrize(
    ("tables", "key"),
    [
        ({"student": TRANSFORMER}, "student.name"),
        pytest.param({"student": ENCODER}, "student.name", marks=pytest.mark.slow),
        ({"teacher": TRANSFORMER}, "teacher.name"),
    ],
)
def test_site_without_a_checkpoint_is_refused_and_the_advice_gets_it_the_student(
    tables, key, checkpoint
):
    invite(**tables)
    with raises(ModelError, key=key, value=NAME, code="hub_unreachable") as caught:
        join()
    assert not list(Path("clients").iterdir())
    follow(caught.value.hint, checkpoint)
    join()
    job = submit()
    assert receive_job(NORTH, job.to_bytes())
    (student,) = download(NORTH, run_job(Path.cwd(), job))
    assert fedkd.load_student(student).predict_proba(TEXTS).shape == (60, 2)


@pytest.mark.slow
@pytest.mark.parametrize("role", ["teacher", "student"])
@pytest.mark.parametrize("file", ["model.safetensors", "tokenizer.json"])
@pytest.mark.parametrize("damage", [Path.unlink, lambda file: os.truncate(file, 100)])
def test_partly_copied_cache_is_refused_until_it_is_copied_again(
    role, file, damage, checkpoint, cache
):
    invite(**{role: TRANSFORMER})
    follow(hub.download_advice(NAME), checkpoint)
    damage(next(cache.glob(f"*/snapshots/*/{file}")))
    with raises(ModelError, key=f"{role}.name", value=NAME) as caught:
        join()
    follow(caught.value.hint, checkpoint)
    join()


def revise(cache: Path) -> None:
    """Change the weights in the Hub cache, as if it had been filled at another time."""
    (folder,) = cache.glob("*/snapshots/*")
    write_weights(folder, {name: 1.5 * weight for name, weight in read_weights(folder).items()})


@pytest.mark.slow
@pytest.mark.parametrize("student", [TRANSFORMER | {"lora_rank": 2}, ENCODER])
def test_site_with_another_revision_neither_joins_nor_approves(student, checkpoint, cache):
    follow(hub.download_advice(NAME), checkpoint)
    coordinators = shutil.copytree(cache, "coordinator")
    invite(student=student)
    revise(cache)
    with raises(ModelError, key="student.name", code="other_revision"):
        join()
    shutil.copytree(coordinators, cache, dirs_exist_ok=True)
    for name in ("README.md", "pytorch_model.bin"):  # `hf download` also fetches these.
        (next(cache.glob("*/snapshots/*")) / name).write_text("unused")
    join()

    job = submit()
    revise(cache)
    assert not receive_job(NORTH, job.to_bytes())
    with raises(ModelError, key="student.name", code="other_revision"):
        approve_job(NORTH, job.id)
    shutil.copytree(coordinators, cache, dirs_exist_ok=True)
    approve_job(NORTH, job.id)
    assert download(NORTH, run_job(Path.cwd(), job))


@pytest.mark.slow
def test_site_with_other_settings_of_the_checkpoint_does_not_join(checkpoint, cache):
    follow(hub.download_advice(NAME), checkpoint)
    invite(student=TRANSFORMER)
    file = next(cache.glob("*/snapshots/*/config.json"))
    file.write_text(file.read_text().replace("gelu", "relu"))
    with raises(ModelError, key="student.name", code="other_revision"):
        join()


@pytest.mark.slow
def test_fully_fine_tuned_student_needs_no_particular_weights(checkpoint, cache):
    follow(hub.download_advice(NAME), checkpoint)
    invite(student=TRANSFORMER)
    revise(cache)
    join()
    job = submit()
    assert "student.name" in job.checkpoints
    stored = job.model_copy(update={"checkpoints": {}})
    assert "checkpoints" not in json.loads(stored.to_bytes())  # Stored jobs keep their IDs.


@pytest.mark.slow
def test_topic_job_needs_its_encoder(checkpoint):
    topics = {"student": {"num_topics": 2}, "encoder": NAME}
    invite(topics=topics, labels=None, data=None, algorithm=None, clients={"count": 1})
    with raises(ModelError, key="topics.encoder", value=NAME) as caught:
        join()
    follow(caught.value.hint, checkpoint)
    join()


def test_advice_for_an_adapter_names_the_pinned_revision_of_its_base_model():
    config = {"base_model_name_or_path": NAME, "revision": "v2"}
    write_json(Path("adapter/adapter_config.json"), config)
    invite()
    mentions = f"hf download {NAME} --revision v2"
    with raises(ModelError, key="teacher.name", value=f"{NAME}@v2") as caught:
        join("--set teacher.model=frozen --set teacher.name=adapter")
    assert mentions in caught.value.hint


@pytest.mark.slow
@pytest.mark.parametrize("name", ["model", "./model"])
def test_own_classifier_is_loaded_from_a_path_relative_to_the_working_directory(name, checkpoint):
    model = Transformer(name=str(checkpoint)).build(2, seed=0, public_inputs=[], fit_inputs=[])
    model.save(Path("model"), ["bad", "good"])
    weights = Path("model/model.safetensors").read_bytes()
    Path("model/model.safetensors").write_bytes(weights[:-10])
    invite()
    options = f"--set teacher.model=frozen --set teacher.name={name}"
    with raises(ModelError):
        join(options)
    Path("model/model.safetensors").write_bytes(weights)
    join(options)
    job = submit()
    assert receive_job(NORTH, job.to_bytes())
    assert download(NORTH, run_job(Path.cwd(), job))


@pytest.mark.slow
@pytest.mark.parametrize("model", [TRANSFORMER, ENCODER])
def test_checkpoint_next_to_the_job_is_taken_from_the_working_directory(model, checkpoint):
    shutil.copytree(checkpoint, "bert")
    model = model | {"name": "bert"}
    invite(
        teacher=model, student=model, algorithm={"name": "anchored", "rounds": 2, "bounded": False}
    )
    Path("bert").rename("elsewhere")
    with raises(ModelError, key="student.name", value="bert") as caught:
        join()
    assert str(Path("bert").absolute()) in caught.value.hint
    Path("elsewhere").rename("bert")
    join()
    job = submit()
    assert receive_job(NORTH, job.to_bytes())
    assert download(NORTH, run_job(Path.cwd(), job))


def test_checkpoint_cannot_take_the_place_of_the_sites_own_model(checkpoint):
    shutil.copytree(checkpoint, "model")
    with raises(DeployError, key="student.name", value="model"):
        invite(student=TRANSFORMER | {"name": "model"})
    Path("model").rename("checkpoint")
    invite(student=TRANSFORMER | {"name": "checkpoint"})
    join()


@pytest.mark.slow
def test_later_job_is_not_approved_until_its_checkpoint_loads(checkpoint, cache):
    invite()
    join()
    follow(hub.download_advice(NAME), checkpoint)
    job = submit("student.model=transformer", f"student.name={NAME}")
    shutil.rmtree(cache)
    hub.download_model.cache_clear()
    assert not receive_job(NORTH, job.to_bytes())
    review = review_job(NORTH, job.id)
    assert "release" in codes(review) and details(review, "refused", "key") == {"student.name"}
    assert details(check_client(NORTH), "missing_checkpoint", "key") == {"student.name"}
    with raises(ModelError, key="student.name") as caught:
        approve_job(NORTH, job.id)
    follow(caught.value.hint, checkpoint)
    approve_job(NORTH, job.id)
    assert "missing_checkpoint" not in codes(check_client(NORTH))


@pytest.mark.slow
def test_standing_policy_does_not_reveal_whether_the_site_has_a_checkpoint(checkpoint, cache):
    Path("own.toml").write_text("allow_without_dp = true\napproval.automatic = true")
    invite()
    join(privacy="--policy own.toml")
    follow(hub.download_advice(NAME), checkpoint)
    job = submit("student.model=transformer", f"student.name={NAME}")
    shutil.rmtree(cache)
    hub.download_model.cache_clear()
    assert receive_job(NORTH, job.to_bytes())
    assert "missing_checkpoint" in codes(check_client(NORTH))


def test_check_looks_for_the_teacher_where_the_service_does(checkpoint):
    invite()
    join()
    shutil.copytree(checkpoint, "bert")
    configure(NORTH, teacher=TRANSFORMER | {"name": "./bert"})
    with raises(ModelError, key="teacher.name", code="missing_directory"):
        check_client(NORTH)
    receive_job(NORTH, (job := submit()).to_bytes())
    assert details(review_job(NORTH, job.id), "refused", "key") == {"teacher.name"}
    shutil.move("bert", NORTH)
    check_client(NORTH)


@pytest.mark.slow
def test_export_names_the_checkpoints_that_sites_need(checkpoint, cache):
    follow(hub.download_advice(NAME), checkpoint)
    write_csv(Path("south.csv"), reviews(40, "south"))
    settings = {"student": ENCODER, "run.baselines": False, "algorithm.name": "one-shot"}
    settings |= {"data.transfer.source": "public.csv"}
    result = fedkd.fit(["north.csv", "south.csv"], "label", overrides=settings)
    notices = export_job(result.seeds[0], Path("job"))
    (notice,) = (notice for notice in notices if notice.code == "needed_checkpoint")
    shutil.rmtree(cache)
    follow(notice, checkpoint)
    assert hub.resolve_model_dir(NAME).is_relative_to(cache)


ROUNDS = {"algorithm": {"name": "anchored", "rounds": 2, "bounded": False}}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("tables", "expected"),
    [
        ({}, {"predictions", "instance_weights"}),
        ({"aggregation": {"instance_weights": "none"}}, {"predictions"}),
        (
            ROUNDS | {"privacy": {"allow": ["predictions", "unvalidated_rounds"]}},
            {"predictions", "unvalidated_rounds"},
        ),
        (ROUNDS, {"predictions", "instance_weights", "anchored_rounds", "validation"}),
        (
            {"clients": {"count": 1, "evaluate_student": True}},
            {"predictions", "instance_weights", "student_evaluation", "test_metrics"},
        ),
        ({"method": [{"name": "lelp"}]}, {"predictions", "instance_weights", "embeddings"}),
    ],
)
def test_policy_allows_all_that_the_job_uses_and_nothing_else(tables, expected):
    invite(**tables)
    join()
    assert set(read_client_policy(NORTH).allow) == expected
    job = submit()
    narrow = JobPlan(NORTH, job)
    wide = ["defaults", "anchored_rounds", "validation", "student_evaluation"]
    (NORTH / "policy.toml").write_text(f"allow_without_dp = true\nallow = {wide}")
    assert JobPlan(NORTH, job).schedule.positions == narrow.schedule.positions


@pytest.mark.parametrize("option", ["", "--full"])
def test_join_summarizes_a_large_job_and_keeps_the_whole_text(option):
    invite(labels={"keep": ["bad", "good", *(f"class-{n}" for n in range(500))]})
    output = join(option)
    assert "predict_transfer" in output and ("class-499" in output) == bool(option)
    assert option or len(output.splitlines()) < 80
    assert "class-499" in (NORTH / "consent.txt").read_text()


def test_join_reports_all_obstacles_at_once():
    policy = "allow_without_dp = true\nmin_clients = 3\nmax_queries = 1"
    Path("own.toml").write_text(policy)
    invite()
    with raises(PolicyError, key="privacy.secure_aggregation") as caught:
        join(privacy="--policy own.toml")
    assert_error(caught.value, key="max_queries")


def test_service_files_keep_the_directory_literal():
    folder = Path('a $HOME 5% "b":c').resolve()
    enrollment.init_server(folder, "localhost", 8443)
    unit = (folder / "fedkd.service").read_text()
    assert f'--foreground "{folder.parent}/a $$HOME 5%% \\"b\\":c"\n' in unit
    service = yaml.safe_load((folder / "compose.yaml").read_text())["services"]["fedkd"]
    escaped = str(folder).replace("$", "$$")
    assert service["working_dir"] == service["volumes"][0]["target"] == escaped
    assert service["environment"]["HOME"] == f"{escaped}/home"


def test_compose_file_mounts_the_data_read_only():
    write_csv(Path("a:$b.csv"), reviews(20, "test"))
    invite()
    join("--set data.test=a:$b.csv")
    _, *mounts = yaml.safe_load((NORTH / "compose.yaml").read_text())["services"]["fedkd"][
        "volumes"
    ]
    paths = [str(Path(name).resolve()) for name in ("a:$$b.csv", "north.csv")]
    assert mounts == [{"type": "bind", "source": p, "target": p, "read_only": True} for p in paths]

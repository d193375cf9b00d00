"""Starts, checks and stops the one process of an operator's folder, the server's or a client's."""

from __future__ import annotations

from importlib import resources
from pathlib import Path

from fedkd._flower.control import SuperLinkControl, connect_control
from fedkd._utils.files import read_json_or_none, write_text
from fedkd._utils.progress import LogFunction
from fedkd.deploy.certificates import check_expiry, read_public_key
from fedkd.deploy.daemon import Daemon
from fedkd.deploy.layout import load_deployed_scenario, prepare_client_dirs, prepare_server_dirs
from fedkd.deploy.probe import check_port_free, check_server
from fedkd.deploy.serve import ONLINE_MARKER
from fedkd.deploy.settings import (
    SERVER_FILE,
    STATE_DIR,
    TOKEN_FILE,
    WORK_DIR,
    check_flower_version,
    is_server,
    join_address,
    read_client_settings,
    read_server_settings,
)
from fedkd.errors import DeployError, expected
from fedkd.run_directory import RunDirectory

_START_SECONDS = 180.0
SERVER_SCRIPT, CLIENT_SCRIPT = "superlink.sh", "supernode.sh"


def check(folder: Path, log: LogFunction) -> None:
    """Check and lay out a folder without starting or sending anything."""
    server = is_server(folder)
    for warning in check_expiry(folder):
        log(warning)
    check_script(folder)
    check_flower_version(read_server_settings(folder) if server else read_client_settings(folder))
    for line in prepare_server_dirs(folder) if server else prepare_client_dirs(folder):
        log(line)


def check_script(folder: Path) -> None:
    """Raise :class:`DeployError` where this folder's script is not the one of this fedkd.

    It is replaced then: one that starts Flower's programs would run whatever code a run brings.
    """
    script = folder / (SERVER_SCRIPT if is_server(folder) else CLIENT_SCRIPT)
    ours = resources.files("fedkd.deploy").joinpath("templates", script.name).read_text("utf-8")
    if not script.is_file() or script.read_text("utf-8").strip() != ours.strip():
        write_text(script, ours)
        script.chmod(0o755)
        raise DeployError(
            expected(
                "script",
                script.name,
                "be that of this fedkd, which runs installed code only",
                "the same command again: it has been written anew (settings go to environment.sh)",
            )
        )


def up(folder: Path, log: LogFunction) -> None:
    """Start what belongs to this folder and return once it works.

    Run again, it starts nothing twice; at the server it makes the accepted keys equal to the files
    in ``nodes``. Raises a :class:`~fedkd.errors.FedkdError`; nothing is left running then.
    """
    if is_server(folder):
        _up_server(folder, log)
    else:
        _up_client(folder, log)


def down(folder: Path, log: LogFunction) -> None:
    """End what ``up`` has started, with all its children."""
    daemon = get_daemon(folder)
    log(f"{daemon.name}: {'stopped' if daemon.stop() else 'was not running'}")


def status(folder: Path, log: LogFunction) -> bool:
    """Report what runs; return whether this folder's process does and its server answers."""
    daemon = get_daemon(folder)
    process = daemon.process()
    log(f"{daemon.name}: {f'running (process {process.pid})' if process else 'not running'}")
    if process is None:
        for line in daemon.tail(3):
            log(f"  {line}")
    server = is_server(folder)
    address = local_address(folder) if server else read_client_settings(folder).server
    try:
        for warning in check_expiry(folder):
            log(warning)
        check_server(address, folder / "ca.crt")
        log(f"server {address}: answers")
        if server:
            _note_nodes(folder, address, log)
    except DeployError as error:
        log(f"server: {error}")
        return False
    finally:
        if server:
            _note_runs(folder, log)
        else:
            _note_student(folder, log)
    return process is not None


def get_daemon(folder: Path) -> Daemon:
    """Return the background process of a folder."""
    # No format check once it has run: `down` must still stop a process after an upgrade.
    server = (
        (folder / SERVER_FILE).is_file() if (folder / STATE_DIR).is_dir() else is_server(folder)
    )
    return Daemon(folder, "superlink" if server else "supernode")


def local_address(folder: Path) -> str:
    """Return where the server is reached on its own machine."""
    settings = read_server_settings(folder)
    return join_address("::1" if ":" in settings.host else "127.0.0.1", settings.port)


def reconcile_nodes(folder: Path, control: SuperLinkControl, log: LogFunction) -> None:
    """Make the nodes that the SuperLink lets in those with a key in ``nodes``."""
    names = {read_public_key(file): file.stem for file in sorted((folder / "nodes").glob("*.pub"))}
    known = set()
    for node in control.nodes():
        if node.key in names:
            known.add(node.key)
        else:
            control.unregister(node.node_id)
            log(f"node {node.node_id}: removed, its key is not in nodes/")
    for key, name in names.items():
        if key not in known:
            control.register(key)
            log(f"{name}: key accepted")


def _up_server(folder: Path, log: LogFunction) -> None:
    check(folder, log)
    settings, daemon, address = (
        read_server_settings(folder),
        get_daemon(folder),
        local_address(folder),
    )
    ca = folder / "ca.crt"
    answers = _answers(address, ca)
    if not answers:
        host = address.rpartition(":")[0].strip("[]")
        check_port_free(host, settings.port, "another --port, or ending what listens there")
        daemon.start(folder / SERVER_SCRIPT, lambda: _answers(address, ca), _START_SECONDS)
    with connect_control(address, ca, folder / TOKEN_FILE) as control:
        reconcile_nodes(folder, control, log)
    public_address = join_address(settings.host, settings.port)
    state = "was running already" if answers else "started"
    log(f"server {public_address}: {state}; log {daemon.log_file}")


def _up_client(folder: Path, log: LogFunction) -> None:
    settings, daemon = read_client_settings(folder), get_daemon(folder)
    check(folder, log)  # also of a client that runs: it answers under the policy that was checked
    running = daemon.process()
    if running is not None:
        log(f"{settings.name}: was running already (process {running.pid})")
        return
    check_server(settings.server, folder / "ca.crt")
    try:
        daemon.start(
            folder / CLIENT_SCRIPT, lambda: daemon.log_contains(ONLINE_MARKER), _START_SECONDS
        )
    except DeployError as error:
        raise DeployError(
            f"Expected the server to accept node {settings.name!r}. Try `fedkd deploy up` at the "
            "server with this client's node.pub in its folder nodes/; after a crash, wait 75 s "
            f"until the server has marked this node offline.\n{error}"
        ) from error
    log(f"{settings.name}: node is online at {settings.server}; log {daemon.log_file}")


def _answers(address: str, ca: Path) -> bool:
    try:
        check_server(address, ca)
    except DeployError:
        return False
    return True


def _note_nodes(folder: Path, address: str, log: LogFunction) -> None:
    names = {read_public_key(file): file.stem for file in (folder / "nodes").glob("*.pub")}
    with connect_control(address, folder / "ca.crt", folder / TOKEN_FILE) as control:
        for node in control.nodes():
            # A run that fails early names nodes, for it has not heard the clients' names.
            name = names.get(node.key, "not in nodes/")
            log(f"  {name}: {node.status} (node-{node.node_id})")


def _note_runs(folder: Path, log: LogFunction) -> None:
    scenario = load_deployed_scenario(folder)
    for seed in scenario.seeds:
        home = RunDirectory(folder / WORK_DIR / scenario.folder(seed))
        if home.done:
            log(f"seed {seed} complete: {home.root.resolve()} (student in student/)")
            log(f"  for the table and report.html: fedkd report {home.root.resolve().parent}")
        else:
            log(f"seed {seed} not complete: {home.root.resolve()}")


def _note_student(folder: Path, log: LogFunction) -> None:
    """Say what finished students are worth to a client, where it has measured them."""
    for file in sorted((folder / STATE_DIR).glob("*/*/student.json")):
        figures = read_json_or_none(file) or {}
        student, alone = (figures.get(name, {}) for name in ("student", "local_only"))
        if student.get("num_samples"):
            beside = (
                f", its own teacher {alone['accuracy']:.3f}" if alone.get("num_samples") else ""
            )
            measured = (
                f"accuracy {student['accuracy']:.3f} on {student['num_samples']} own test rows"
            )
            log(f"student {file.with_name('student').resolve()}: {measured}{beside}")

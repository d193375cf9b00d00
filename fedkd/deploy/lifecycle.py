"""Check, start, monitor and stop the server or client process of a deployment directory."""

from __future__ import annotations

from importlib import resources
from pathlib import Path

from fedkd._flower.control import SuperLinkControl, connect_control
from fedkd._utils.files import read_json_or_none, write_text
from fedkd._utils.progress import LogFunction
from fedkd.deploy.certificates import check_expiry, read_public_key
from fedkd.deploy.daemon import Daemon
from fedkd.deploy.probe import check_port_free, check_server
from fedkd.deploy.serve import ONLINE_MARKER
from fedkd.deploy.settings import (
    SCENARIO_FILE,
    SERVER_FILE,
    STATE_DIR,
    TOKEN_FILE,
    WORK_DIR,
    check_flower_version,
    is_server,
    join_address,
    read_client_settings,
    read_server_settings,
    with_default_output,
)
from fedkd.errors import DeployError
from fedkd.run_directory import RunDirectory
from fedkd.scenario.load import read_scenario

_START_SECONDS = 180.0
SERVER_SCRIPT, CLIENT_SCRIPT = "superlink.sh", "supernode.sh"


def check(folder: Path, log: LogFunction) -> None:
    """Validate and prepare a deployment directory without starting or sending anything."""
    from fedkd.deploy.approval.decisions import check_client  # noqa: PLC0415  # imports torch

    server = is_server(folder)
    for warning in check_expiry(folder):
        log(warning)
    check_script(folder)
    check_flower_version(read_server_settings(folder) if server else read_client_settings(folder))
    for line in () if server else check_client(folder):
        log(line)


def check_script(folder: Path) -> None:
    """Verify the start script; if missing or modified, restore it and raise :class:`DeployError`.

    A script that starts Flower's stock executables would run arbitrary code from app bundles.
    """
    script = folder / (SERVER_SCRIPT if is_server(folder) else CLIENT_SCRIPT)
    template = resources.files("fedkd.deploy").joinpath("templates", script.name).read_text("utf-8")
    if not script.is_file() or script.read_text("utf-8").strip() != template.strip():
        write_text(script, template)
        script.chmod(0o755)
        raise DeployError(
            "The start script $value did not match this fedkd version and has been replaced.",
            key="script",
            value=script.name,
            hint="Run the command again. Put custom settings in environment.sh.",
        )


def up(folder: Path, log: LogFunction) -> None:
    """Start the directory's server or client unless it is running, and wait until it is ready.

    On the server, also synchronize the registered node keys with the files in ``nodes``.
    """
    check(folder, log)  # A running client needs this too: it serves only the last checked policy.
    if is_server(folder):
        _up_server(folder, log)
    else:
        _up_client(folder, log)


def down(folder: Path, log: LogFunction) -> None:
    """Stop the process started by :func:`up` and all its descendants."""
    daemon = get_daemon(folder)
    log(f"{daemon.name}: {'stopped' if daemon.stop() else 'was not running'}")


def status(folder: Path, log: LogFunction) -> bool:
    """Log the status and return whether the process is running and the server is reachable."""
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
        log(f"server {address}: reachable")
        if server:
            _log_nodes(folder, address, log)
    except DeployError as error:
        log(f"server: {error}")
        return False
    finally:
        if server:
            _log_runs(folder, log)
        else:
            _log_student_metrics(folder, log)
    return process is not None


def get_daemon(folder: Path) -> Daemon:
    """Return the background process of a deployment directory."""
    # No format check once it has run: `down` must still stop a process after an upgrade.
    server = (
        (folder / SERVER_FILE).is_file() if (folder / STATE_DIR).is_dir() else is_server(folder)
    )
    return Daemon(folder, "superlink" if server else "supernode")


def local_address(folder: Path) -> str:
    """Return the server's loopback address as ``HOST:PORT``."""
    return read_server_settings(folder).shell_variables["executor"]


def reconcile_nodes(folder: Path, control: SuperLinkControl, log: LogFunction) -> None:
    """Register the node keys in ``nodes`` with the SuperLink and unregister all others."""
    names = {read_public_key(file): file.stem for file in sorted((folder / "nodes").glob("*.pub"))}
    registered = set()
    for node in control.nodes():
        if node.key in names:
            registered.add(node.key)
        else:
            control.unregister(node.node_id)
            log(f"node {node.node_id}: removed because its key is not in nodes/")
    for key, name in names.items():
        if key not in registered:
            control.register(key)
            log(f"{name}: key accepted")


def _up_server(folder: Path, log: LogFunction) -> None:
    settings, daemon = read_server_settings(folder), get_daemon(folder)
    address, ca = local_address(folder), folder / "ca.crt"
    was_running = _is_reachable(address, ca)
    if not was_running:
        host = address.rpartition(":")[0].strip("[]")
        check_port_free(host, settings.port)
        daemon.start(folder / SERVER_SCRIPT, lambda: _is_reachable(address, ca), _START_SECONDS)
    with connect_control(address, ca, folder / TOKEN_FILE) as control:
        reconcile_nodes(folder, control, log)
    public_address = join_address(settings.host, settings.port)
    state = "already running" if was_running else "started"
    log(f"server {public_address}: {state}; log {daemon.log_file}")


def _up_client(folder: Path, log: LogFunction) -> None:
    settings, daemon = read_client_settings(folder), get_daemon(folder)
    running = daemon.process()
    if running is not None:
        log(f"{settings.name}: already running (process {running.pid})")
        return
    check_server(settings.server, folder / "ca.crt")
    try:
        daemon.start(
            folder / CLIENT_SCRIPT, lambda: daemon.log_contains(ONLINE_MARKER), _START_SECONDS
        )
    except DeployError as error:
        error.add_hint(
            "Check that this client's node.pub is in the server's nodes/ and run `fedkd deploy up` "
            "there. After a crash, wait 75 s for the server to mark this node offline."
        )
        raise
    log(f"{settings.name}: node is online at {settings.server}; log {daemon.log_file}")


def _is_reachable(address: str, ca: Path) -> bool:
    try:
        check_server(address, ca)
    except DeployError:
        return False
    return True


def _log_nodes(folder: Path, address: str, log: LogFunction) -> None:
    names = {read_public_key(file): file.stem for file in (folder / "nodes").glob("*.pub")}
    with connect_control(address, folder / "ca.crt", folder / TOKEN_FILE) as control:
        for node in control.nodes():
            # Errors early in a run refer to node IDs, since client names are not yet known.
            name = names.get(node.key, "not in nodes/")
            log(f"  {name}: {node.status} (node-{node.node_id})")


def _log_runs(folder: Path, log: LogFunction) -> None:
    scenario = with_default_output(read_scenario(folder / SCENARIO_FILE))
    for seed in scenario.seeds:
        run_dir = RunDirectory(folder / WORK_DIR / scenario.folder(seed))
        if run_dir.done:
            log(f"seed {seed} complete: {run_dir.root.resolve()} (student in student/)")
            log(f"  to write the report: fedkd report {run_dir.root.resolve().parent}")
        else:
            log(f"seed {seed} not complete: {run_dir.root.resolve()}")


def _log_student_metrics(folder: Path, log: LogFunction) -> None:
    for file in sorted((folder / STATE_DIR).glob("*/*/student.json")):
        metrics = read_json_or_none(file) or {}
        student, teacher = (metrics.get(name, {}) for name in ("student", "local_only"))
        if student.get("num_samples"):
            text = f"accuracy {student['accuracy']:.3f} on {student['num_samples']} test samples"
            if teacher.get("num_samples"):
                text += f", local teacher {teacher['accuracy']:.3f}"
            log(f"student {file.with_name('student').resolve()}: {text}")

"""Set up a virtual environment and run a development task. Requires only Python and git.

python3 dev.py quickstart    Install fedkd and run the example scenario.
python3 dev.py test --quick  Lint, and test only the core. Use this while you edit.
python3 dev.py test          Lint, type-check and run the fast, offline tests.
python3 dev.py test --slow   Also run the slow tests and those that download models.
python3 dev.py test --newest Use the newest allowed versions instead, in .venv-newest.

Extra arguments are passed to the last step, as in `python3 dev.py test tests/methods -x`.
Set FEDKD_VENV to change the location of the environment (default: .venv).
"""

# Any Python may start this script, and must get far enough to hand over to the right one.
from __future__ import annotations

import hashlib
import os
import re
import shutil
import subprocess
import sys
import tempfile
import venv
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from subprocess import DEVNULL

ROOT = Path(__file__).resolve().parent
PYTHON_VERSION = (ROOT / ".python-version").read_text("utf-8").strip()
DEFAULT_ENVIRONMENT = ".venv-newest" if "--newest" in sys.argv else ".venv"
ENVIRONMENT = Path(os.environ.get("FEDKD_VENV", ROOT / DEFAULT_ENVIRONMENT)).resolve()
SCRIPTS = ENVIRONMENT / ("Scripts" if os.name == "nt" else "bin")
PYTHON = SCRIPTS / ("python.exe" if os.name == "nt" else "python")
CONSTRAINTS = ROOT / "constraints.txt"
STAMP_FILE = "fedkd-installed"
CPU_WHEELS = "https://download.pytorch.org/whl/cpu"
# Its cap on `datasets` would hold back Transformers, and its partitioners work with the latest.
UNCAPPED_TEST_PACKAGE = "flwr-datasets"
RUFF = [["ruff", "check", "."], ["ruff", "format", "--check", "."]]
LINT = [*RUFF, ["lint-imports"]]
CHECKS = [*LINT, ["mypy"]]
PYTEST = ["pytest", "--dist", "loadfile", "--no-loadscope-reorder"]
MEMORY = "/dev/shm"
MIN_FREE_MEMORY = 8e9  # bytes, for the files of all tests
MALLOC_SETTINGS = (  # Use huge pages, and keep freed memory.
    "glibc.malloc.hugetlb=1:glibc.malloc.top_pad=0x4000000"
    ":glibc.malloc.mmap_threshold=0x2000000:glibc.malloc.trim_threshold=0x10000000"
)
NEEDS_PINNED_VERSIONS = (
    "tests/end_to_end/test_wheel.py::test_container_commands_start_a_healthy_server"
)
WARM_UP_TESTS = (
    "test_every_method_trains_a_student",
    "test_cooccurrence_matches_naive_count",
    "test_sinkhorn_float32_is_close_to_float64",
)


def main(arguments: list[str]) -> int:
    """Run the requested task and return its exit code."""
    if not arguments or arguments[0] not in {"quickstart", "test"}:
        print(__doc__)
        return 2
    task, *options = arguments
    # Without a bytecode cache, every subprocess would compile its imports again.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    is_unpinned = "--newest" in options
    if is_unpinned and task != "test":
        print("--newest only applies to `test`.")
        return 2
    if "--quick" in options and "--slow" in options:
        print("--quick cannot be combined with --slow.")
        return 2
    if f"{sys.version_info[0]}.{sys.version_info[1]}" != PYTHON_VERSION:
        return run_with_other_python(arguments)
    if not prepare_environment():
        return 1
    extras = "[test]" if task == "test" else ""
    is_installed = install_unpinned() if is_unpinned else ensure_environment(extras)
    if not is_installed:
        print("The installation failed. See pip's message above and docs/index.md.")
        return 1
    with fast_memory() if task == "test" else nullcontext():
        return run_steps(steps(task, options))


def run_with_other_python(arguments: list[str]) -> int:
    """Run this script with the supported Python from the PATH, or say how to get it."""
    for name in (f"python{PYTHON_VERSION}", "python3", "python"):
        for folder in os.get_exec_path():
            python = shutil.which(name, path=folder)
            # pyenv puts commands on the PATH that fail unless their version is selected.
            if python and python_version(python) == PYTHON_VERSION:
                print(f"Using {python}, since fedkd needs Python {PYTHON_VERSION}.", flush=True)
                return subprocess.call([python, ROOT / "dev.py", *arguments])
    print(
        f"fedkd needs Python {PYTHON_VERSION}, not {sys.version.split()[0]}. Install it with "
        f"`uv python install {PYTHON_VERSION}`, put it on your PATH, and repeat this command."
    )
    return 2


def output_of(*command: str | Path) -> str:
    """Return what a command prints, or an empty string if it is missing or fails."""
    try:
        return subprocess.check_output(command, text=True, stderr=DEVNULL).strip()
    except (OSError, subprocess.CalledProcessError):
        return ""


def python_version(python: str | Path) -> str:
    """Return an interpreter's version, such as "3.14", or an empty string if it does not run."""
    return output_of(python, "-c", "import sys; print('%d.%d' % sys.version_info[:2])")


def prepare_environment() -> bool:
    """Give the environment the supported Python and pip; return whether that worked.

    An earlier attempt may have been interrupted, or have used an unsupported or deleted Python.
    Only the interpreter and pip are then replaced, since the directory may hold the user's files.
    """
    prefix = output_of(PYTHON, "-c", "import os, sys; print(os.path.realpath(sys.prefix))")
    has_python = prefix == str(ENVIRONMENT) and python_version(PYTHON) == PYTHON_VERSION
    if has_python and output_of(PYTHON, "-m", "pip", "--version"):
        return True
    is_virtual = ENVIRONMENT == ROOT / DEFAULT_ENVIRONMENT or (ENVIRONMENT / "pyvenv.cfg").exists()
    if any(SCRIPTS.glob("python*")) and not is_virtual:
        print(f"{ENVIRONMENT} lacks a supported Python or pip. Set FEDKD_VENV to a new directory.")
        return False
    print(f"Preparing the environment {ENVIRONMENT}", flush=True)
    (ENVIRONMENT / STAMP_FILE).unlink(missing_ok=True)
    if not has_python:
        for file in (PYTHON, *SCRIPTS.glob("python3"), *SCRIPTS.glob("python3.*")):
            file.unlink(missing_ok=True)
        venv.create(ENVIRONMENT, symlinks=os.name != "nt")
    for record in ENVIRONMENT.glob("lib/*/site-packages/pip-*.dist-info"):
        shutil.rmtree(record)  # It would make a broken pip count as installed.
    if subprocess.call([PYTHON, "-I", "-m", "ensurepip", "--default-pip"], stdout=DEVNULL):
        print("Cannot install pip. On Debian or Ubuntu, install python3-venv and try again.")
        return False
    return True


def run_steps(commands: list[list[str]]) -> int:
    """Run commands in the environment until one fails, and return the last exit code."""
    is_cold = ["mypy"] in commands and not (ROOT / ".mypy_cache").exists()
    with warm_up() if is_cold else nullcontext():
        for step in commands:
            print("+", " ".join(step), flush=True)
            code = subprocess.call([SCRIPTS / step[0], *step[1:]], cwd=ROOT)
            if code:
                return code
    return 0


@contextmanager
def fast_memory() -> Iterator[None]:
    """Spare the tests page faults, which are slow in virtual machines, and syncs of small files."""
    os.environ.setdefault("GLIBC_TUNABLES", MALLOC_SETTINGS)
    can_run = os.access(MEMORY, os.W_OK) and not os.statvfs(MEMORY).f_flag & os.ST_NOEXEC
    if not can_run or shutil.disk_usage(MEMORY).free < MIN_FREE_MEMORY:
        yield
        return
    with tempfile.TemporaryDirectory(dir=MEMORY, ignore_cleanup_errors=True) as folder:
        given = os.environ.get("PYTEST_ADDOPTS", "")
        os.environ["PYTEST_ADDOPTS"] = f"--basetemp={folder}/test {given}"
        yield


@contextmanager
def warm_up() -> Iterator[None]:
    """Fill the bytecode and Numba caches while mypy's first run leaves the other cores idle.

    Otherwise, all pytest workers would compile the same code at once. The result is ignored, since
    these tests run again with the others.
    """
    command = [SCRIPTS / "pytest", "-p", "no:cacheprovider", "-k", " or ".join(WARM_UP_TESTS)]
    with subprocess.Popen(command, cwd=ROOT, stdout=DEVNULL, stderr=DEVNULL) as process:
        try:
            yield
        finally:
            process.kill()


def steps(task: str, options: list[str]) -> list[list[str]]:
    """Return the commands of a task."""
    if task == "quickstart":
        return [["fedkd", "run", "quickstart", *options]]
    others = [option for option in options if option not in ("--slow", "--newest")]
    if "--quick" in options:  # One process, since each worker would import everything again.
        return [*RUFF, ["pytest", *others]]
    selection = "not soak" if "--slow" in options else "not slow and not soak"
    # Slow tests often wait, so a third worker pays even on two cores.
    pytest = [*PYTEST, "-n", "3" if "--slow" in options or (os.cpu_count() or 1) > 2 else "2"]
    if "--newest" in options:  # Types are only checked against the pinned versions.
        return [*LINT, [*pytest, "--deselect", NEEDS_PINNED_VERSIONS, "-m", selection, *others]]
    return [*CHECKS, [*pytest, "-m", selection, *others]]


def ensure_environment(extras: str) -> bool:
    """Install fedkd with the given extras unless it is up to date; return whether that worked."""
    files = [ROOT / "pyproject.toml", CONSTRAINTS]
    requirements = hashlib.sha256(b"".join(file.read_bytes() for file in files)).hexdigest()
    stamp = ENVIRONMENT / STAMP_FILE
    if stamp.is_file() and stamp.read_text().startswith(requirements + extras):
        return True
    print("[1/2] Installing PyTorch", flush=True)
    pip_config = subprocess.check_output([PYTHON, "-m", "pip", "config", "list"], text=True)
    # The pinned versions of torch's dependencies may be missing from its index.
    if prefers_cpu_wheels(pip_config) and not install("--no-deps", "-i", CPU_WHEELS, "torch"):
        print("The CPU build is unavailable, so the larger default build is used.", flush=True)
    if not install("--no-deps", "torch"):
        return False
    print(f"[2/2] Installing fedkd{extras} and its dependencies", flush=True)
    # uv takes a fraction of pip's time, but does not read pip's settings.
    has_own_index = re.search(r"\.index-url=", pip_config)
    editable = ["-e", f"{ROOT}{extras}"]
    is_installed = not has_own_index and install_with_uv("-c", CONSTRAINTS, *editable)
    if not (is_installed or install(*editable)):
        return False
    if extras and not install("--no-deps", UNCAPPED_TEST_PACKAGE):
        return False
    stamp.write_text(requirements + extras)
    return True


def install_unpinned() -> bool:
    """Install the newest allowed versions; return whether that worked."""
    (ENVIRONMENT / STAMP_FILE).unlink(missing_ok=True)
    is_installed = install_with_uv("--upgrade", "-e", f"{ROOT}[test]")
    return is_installed and install_with_uv("--upgrade", "--no-deps", UNCAPPED_TEST_PACKAGE)


def install_with_uv(*arguments: str | Path) -> bool:
    """Run ``uv pip install``, after installing uv if needed; return whether that worked."""
    command = [SCRIPTS / "uv", "pip", "install", "--python", PYTHON, *arguments]
    has_uv = output_of(SCRIPTS / "uv", "--version") or install("uv")
    return bool(has_uv) and subprocess.call(command) == 0


def prefers_cpu_wheels(pip_config: str) -> bool:
    """Return whether to avoid torch's CUDA build, which is the default on Linux and 3 GB larger.

    Args:
        pip_config: Output of ``pip config list``. A package source configured there takes priority.
    """
    has_source = re.search(r"(index-url|find-links|no-index)=", pip_config)
    return sys.platform == "linux" and not has_source and not shutil.which("nvidia-smi")


def install(*arguments: str) -> bool:
    """Run ``pip install`` with the pinned versions, showing its progress."""
    # Most installed modules are never imported, so let Python compile them on demand.
    options = ["--no-compile", "--disable-pip-version-check", "-c", CONSTRAINTS]
    return subprocess.call([PYTHON, "-m", "pip", "install", *options, *arguments]) == 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

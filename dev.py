"""Set up a virtual environment and run a development task. Requires only Python and git.

python3 dev.py quickstart    Install fedkd and run the example scenario.
python3 dev.py test --quick  Lint, and test only the core. Use this while you edit.
python3 dev.py test          Lint, type-check and run the fast, offline tests.
python3 dev.py test --slow   Also run the slow tests and those that download models.
python3 dev.py test --lowest Run the tests on the minimum versions instead, in .venv-lowest.

Extra arguments are passed to the last step, as in `python3 dev.py test tests/methods -x`.
Set FEDKD_VENV to change the location of the environment (default: .venv).
"""

from __future__ import annotations

import hashlib
import os
import re
import shutil
import subprocess
import sys
import venv
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from subprocess import DEVNULL

ROOT = Path(__file__).resolve().parent
DEFAULT_ENVIRONMENT = ".venv-lowest" if "--lowest" in sys.argv else ".venv"
ENVIRONMENT = Path(os.environ.get("FEDKD_VENV", ROOT / DEFAULT_ENVIRONMENT)).resolve()
SCRIPTS = ENVIRONMENT / ("Scripts" if os.name == "nt" else "bin")
PYTHON = SCRIPTS / ("python.exe" if os.name == "nt" else "python")
STAMP_FILE = "fedkd-installed"
CPU_WHEELS = "https://download.pytorch.org/whl/cpu"
RUFF = [["ruff", "check", "."], ["ruff", "format", "--check", "."]]
CHECKS = [*RUFF, ["lint-imports"], ["mypy"]]
PYTEST = ["pytest", "-n", "3", "--dist", "loadfile", "--no-loadscope-reorder"]
NEEDS_PINNED_VERSIONS = (
    "tests/end_to_end/test_wheel.py::test_container_commands_start_a_healthy_server"
)
WARM_UP_TESTS = (
    "test_every_method_trains_a_student",
    "test_cooccurrence_matches_naive_count",
    "test_sinkhorn_float32_is_close_to_float64",
    "test_onnx_export_matches_pytorch_predictions",
)


def main(arguments: list[str]) -> int:
    """Run the requested task and return its exit code."""
    if not arguments or arguments[0] not in {"quickstart", "test"}:
        print(__doc__)
        return 2
    if sys.version_info < (3, 11):
        print(f"fedkd requires Python 3.11 or later, but this is {sys.version.split()[0]}.")
        return 2
    task, *options = arguments
    # Without a bytecode cache, every subprocess would compile its imports again.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    is_lowest = "--lowest" in options
    if is_lowest and (task != "test" or sys.version_info >= (3, 12)):
        print("The minimum versions need the oldest Python: run `python3.11 dev.py test --lowest`.")
        return 2
    if "--quick" in options and {"--slow", "--lowest"} & set(options):
        print("--quick cannot be combined with --slow or --lowest.")
        return 2
    extras = "[test]" if task == "test" else ""
    is_installed = install_lowest() if is_lowest else ensure_environment(extras)
    if not is_installed:
        print("The installation failed. See pip's message above and docs/installation.md.")
        return 1
    return run_steps(steps(task, options))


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
    if "--quick" in options:  # One process, since each worker would import everything again.
        return [*RUFF, ["pytest", *options]]
    selection = "not soak" if "--slow" in options else "not slow and not soak"
    others = [option for option in options if option not in ("--slow", "--lowest")]
    if "--lowest" in options:  # Types are only checked against the pinned versions.
        return [[*PYTEST, "--deselect", NEEDS_PINNED_VERSIONS, "-m", selection, *others]]
    return [*CHECKS, [*PYTEST, "-m", selection, *others]]


def ensure_environment(extras: str) -> bool:
    """Install fedkd with the given extras unless it is up to date; return whether that worked."""
    files = [ROOT / "pyproject.toml", ROOT / "constraints.txt"]
    requirements = hashlib.sha256(b"".join(file.read_bytes() for file in files)).hexdigest()
    stamp = ENVIRONMENT / STAMP_FILE
    if stamp.is_file() and stamp.read_text().startswith(requirements + extras):
        return True
    print(f"[1/3] Preparing the environment {ENVIRONMENT}", flush=True)
    if not PYTHON.is_file():
        venv.create(ENVIRONMENT, with_pip=True)
    print("[2/3] Installing PyTorch", flush=True)
    pip_config = subprocess.check_output([PYTHON, "-m", "pip", "config", "list"], text=True)
    # The pinned versions of torch's dependencies may be missing from its index.
    if prefers_cpu_wheels(pip_config) and not install("--no-deps", "-i", CPU_WHEELS, "torch"):
        print("The CPU build is unavailable, so the larger default build is used.", flush=True)
    if not install("--no-deps", "torch"):
        return False
    print(f"[3/3] Installing fedkd{extras} and its dependencies", flush=True)
    if not install("-e", f"{ROOT}{extras}"):
        return False
    stamp.write_text(requirements + extras)
    return True


def install_lowest() -> bool:
    """Install the oldest versions that pyproject.toml allows; return whether that worked."""
    if not PYTHON.is_file():
        venv.create(ENVIRONMENT, with_pip=True)
    (ENVIRONMENT / STAMP_FILE).unlink(missing_ok=True)
    # Without these, another package could silently raise a minimum, and leave it untested.
    minimums = ENVIRONMENT / "minimums.txt"
    minimums.write_text("\n".join(minimum_versions((ROOT / "pyproject.toml").read_text("utf-8"))))
    command = [SCRIPTS / "uv", "pip", "install", "--python", PYTHON, "--upgrade", "-c", minimums]
    command += ["--resolution", "lowest-direct", "-e", f"{ROOT}[test]"]
    return install("uv") and subprocess.call(command) == 0


def minimum_versions(pyproject: str) -> list[str]:
    """Return a constraint such as ``numpy==2.0.*`` for each requirement with a minimum."""
    requirements = re.findall(r'"([\w-]+)(?:\[\w+\])?>=([\d.]+)', pyproject)
    return [f"{name}=={version}.*" for name, version in requirements]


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
    options = ["--no-compile", "--disable-pip-version-check", "-c", ROOT / "constraints.txt"]
    return subprocess.call([PYTHON, "-m", "pip", "install", *options, *arguments]) == 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

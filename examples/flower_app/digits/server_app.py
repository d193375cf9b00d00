"""The server distills the clients' predictions into a PyTorch student."""

from pathlib import Path

import torch
from flwr.app import Context
from flwr.serverapp import Grid, ServerApp

from digits.data import load_test
from digits.scenario import build_scenario, build_student
from fedkd.flower import run_server

app = ServerApp()


@app.main()
def main(grid: Grid, context: Context) -> None:
    """Run the rounds of distillation, then evaluate and save the student."""
    torch.manual_seed(0)
    student = build_student()
    folder = Path.home() / ".fedkd-digits" / "server"
    result = run_server(grid, build_scenario(student), {"run.output_dir": folder})
    print(f"Report: {result.report}")

    images, labels = load_test()
    predicted = student(torch.from_numpy(images)).argmax(dim=1).numpy()
    print(f"Test accuracy: {(predicted == labels).mean():.3f}")
    output = Path(context.run_config["output"]).resolve()
    torch.save(student.state_dict(), output)
    print(f"Saved the student to {output}")

"""The server distills the clients' predictions into a PyTorch student."""

from pathlib import Path

import torch
from flwr.app import Context
from flwr.serverapp import Grid, ServerApp

from digits.data import CLASS_NAMES, load_test, load_transfer
from digits.student import build_student
from fedkd.flower import DistillationStrategy

app = ServerApp()


@app.main()
def main(grid: Grid, context: Context) -> None:
    """Run the rounds of distillation, then evaluate and save the student."""
    torch.manual_seed(0)
    student = build_student()
    strategy = DistillationStrategy(
        load_transfer(),
        student,
        class_names=CLASS_NAMES,
        min_available_nodes=context.run_config["min-nodes"],
        epochs=context.run_config["epochs"],
        learning_rate=0.01,
    )
    result = strategy.start(grid, num_rounds=context.run_config["num-rounds"])
    student.load_state_dict(result.arrays.to_torch_state_dict())

    images, labels = load_test()
    predicted = student(torch.from_numpy(images)).argmax(dim=1).numpy()
    print(f"Test accuracy: {(predicted == labels).mean():.3f}")
    output = Path(context.run_config["output"]).resolve()
    torch.save(student.state_dict(), output)
    print(f"Saved the student to {output}")

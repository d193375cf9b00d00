# ruff: noqa: PLC0415  (solvers that are not installed are skipped)
"""Third-party optimal transport solvers wrapped in a common benchmark interface.

Each function does its one-time setup and returns a callable that computes the loss, shape
(batch_size,), and its gradient with respect to the logits, shape (batch_size, num_classes).
"""

import warnings
from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from torch import Tensor

from benchmarks.speed.problems import Problem, logit_gradient

Run = Callable[[], tuple[Tensor, Tensor]]
MAX_ITER = 2000
OTT_ITERATIONS = 100


def pot_best(problem: Problem) -> Run:
    """Wrap POT's batch solver under ``no_grad``, with the envelope gradient from its scalings."""
    from ot.batch import solve_batch

    target, epsilon = problem.targets[:, 0], problem.epsilon
    cost = problem.cost.float().expand(len(target), -1, -1)

    def run() -> tuple[Tensor, Tensor]:
        with torch.no_grad():
            s = torch.softmax(problem.logits, 1)
            solution = solve_batch(
                cost,
                epsilon,
                s,
                target,
                max_iter=MAX_ITER,
                tol=1e-5,
                method="sinkhorn",
                reg_type="kl",
                grad="detach",
            )
            u, _ = solution.potentials
            return solution.value, logit_gradient(s, epsilon * (u / s).log())

    return run


def pot_gradient(problem: Problem) -> Run:
    """Wrap POT's batch solver with ``grad="last_step"``, which differentiates the marginals."""
    from ot.batch import solve_batch

    target = problem.targets[:, 0]
    cost = problem.cost.float().expand(len(target), -1, -1)

    def run() -> tuple[Tensor, Tensor]:
        leaf = problem.logits.clone().requires_grad_()
        solution = solve_batch(
            cost,
            problem.epsilon,
            torch.softmax(leaf, 1),
            target,
            max_iter=MAX_ITER,
            tol=1e-5,
            method="sinkhorn",
            reg_type="kl",
            grad="last_step",
        )
        solution.value.sum().backward()
        assert leaf.grad is not None
        return solution.value.detach(), leaf.grad

    return run


def sinkhorn2_loop(problem: Problem) -> Run:
    """Wrap a loop over ``ot.sinkhorn2`` that backpropagates through the iterations."""
    import ot

    cost, target = problem.cost.float(), problem.targets[:, 0]

    def run() -> tuple[Tensor, Tensor]:
        leaf = problem.logits.clone().requires_grad_()
        values = []
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            for s, b in zip(torch.softmax(leaf, 1), target, strict=True):
                values.append(
                    ot.sinkhorn2(s, b, cost, problem.epsilon, numItermax=MAX_ITER, stopThr=1e-5)
                )
        total = torch.stack(values)
        total.sum().backward()
        assert leaf.grad is not None
        return total.detach(), leaf.grad

    return run


def linear_programs(problem: Problem) -> Run:
    """Wrap a loop over ``ot.emd2``. Its error measures the bias of entropic regularization."""
    import ot

    cost = problem.cost.numpy()
    a, b = (x.numpy() for x in problem.exact())
    s = torch.as_tensor(a)

    def run() -> tuple[Tensor, Tensor]:
        solution = [ot.emd2(x, y, cost, log=True) for x, y in zip(a, b, strict=True)]
        duals = torch.as_tensor(np.stack([log["u"] for _, log in solution]))
        return torch.tensor([float(v) for v, _ in solution]), logit_gradient(s, duals)

    return run


def geomloss_knot(problem: Problem) -> Run:
    """Wrap GeomLoss with the settings of the KNOT reference code, which do not converge."""
    return _geomloss(problem, blur=1e-3, scaling=0.5)


def geomloss_converged(problem: Problem) -> Run:
    """Wrap GeomLoss with ε annealed by 1% per iteration down to the problem's value."""
    return _geomloss(problem, blur=problem.epsilon, scaling=0.99)


def _geomloss(problem: Problem, blur: float, scaling: float) -> Run:
    from geomloss import SamplesLoss

    target = problem.targets[:, 0]
    points = problem.points.expand(len(target), -1, -1).contiguous()
    loss: Any = SamplesLoss(
        "sinkhorn", p=1, blur=blur, scaling=scaling, debias=False, backend="tensorized"
    )

    def run() -> tuple[Tensor, Tensor]:
        leaf = problem.logits.clone().requires_grad_()
        values = loss(torch.softmax(leaf, 1), points, target, points)
        values.sum().backward()
        assert leaf.grad is not None
        return values.detach(), leaf.grad

    return run


def ott_fixed(problem: Problem) -> Run:
    """Wrap ott-jax in kernel mode with a fixed iteration count, using ``jit`` and ``vmap``."""
    import jax
    import jax.numpy as jnp
    from ott.geometry.geometry import Geometry
    from ott.problems.linear.linear_problem import LinearProblem
    from ott.solvers.linear.sinkhorn import Sinkhorn

    cost = jnp.asarray(problem.cost.numpy(), jnp.float32)
    logits = jnp.asarray(problem.logits.numpy())
    target = jnp.asarray(problem.targets[:, 0].numpy())
    solver = Sinkhorn(
        lse_mode=False,
        threshold=0.0,
        min_iterations=OTT_ITERATIONS,
        max_iterations=OTT_ITERATIONS,
        inner_iterations=OTT_ITERATIONS,
    )
    geometry = Geometry(cost_matrix=cost, epsilon=problem.epsilon)

    def solve_one(z: Any, b: Any) -> Any:
        s = jax.nn.softmax(z)
        solution = solver(LinearProblem(geometry, a=s, b=b))
        f = solution.f - problem.epsilon * jnp.log(s)  # its reference measure is 1, not a b
        return solution.reg_ot_cost, s * (f - s @ f)

    solve_batch = jax.jit(jax.vmap(solve_one))

    def run() -> tuple[Tensor, Tensor]:
        values, gradient = jax.block_until_ready(solve_batch(logits, target))
        return torch.as_tensor(np.array(values)), torch.as_tensor(np.array(gradient))

    return run


def torch_loop(problem: Problem) -> Run:
    """Build a naive batched PyTorch Sinkhorn solver that iterates until all samples converge."""
    kernel, b = torch.exp(-problem.cost / problem.epsilon).float(), problem.targets[:, 0]

    def run() -> tuple[Tensor, Tensor]:
        s = torch.softmax(problem.logits, 1)
        u, v = torch.ones_like(s), torch.ones_like(b)
        for step in range(MAX_ITER):
            u = s / (v @ kernel.T)
            v = b / (u @ kernel)
            if step % 10 == 9 and float((u * (v @ kernel.T) - s).norm(dim=1).max()) <= 1e-5:
                break
        f, g = (-problem.epsilon * x.log() for x in (v @ kernel.T, u @ kernel))
        return (s * f).sum(1) + (b * g).sum(1), logit_gradient(s, f)

    return run


# Display name -> (solver factory, maximum batch_size * num_classes**2 per call).
PEERS: dict[str, tuple[Callable[[Problem], Run], float]] = {
    "POT batch, envelope gradient": (pot_best, 1.6e6),
    "POT batch, autograd": (pot_gradient, 1.6e6),
    "ott-jax kernel, 100 steps": (ott_fixed, 1e9),
    "naive PyTorch": (torch_loop, 1e9),
    "loop of exact LPs": (linear_programs, 1.6e6),
    "loop of ot.sinkhorn2": (sinkhorn2_loop, 2e5),
    "geomloss, KNOT settings": (geomloss_knot, 8e5),
    "geomloss, converged": (geomloss_converged, 1e5),
}

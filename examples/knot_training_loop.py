"""KNOT: distill three noisy teachers of a star rating with an optimal transport loss."""

import torch

from fedkd.aggregation import teacher_weights
from fedkd.losses import cost_matrix, knot_loss

torch.manual_seed(0)
stars, inputs = torch.arange(1.0, 6.0), torch.randn(512, 8)
ratings = 3 + 1.5 * inputs[:, :1]
# Use your teachers' predictions here, shape (num_samples, num_teachers, num_classes).
probs = (-2 * ((ratings + 0.3 * torch.randn(512, 3))[:, :, None] - stars) ** 2).softmax(dim=2)
weights = teacher_weights(probs, "norm")
cost = cost_matrix(stars)  # confusing 1 with 5 stars costs four times as much as 1 with 2

student = torch.nn.Linear(8, 5)
optimizer = torch.optim.Adam(student.parameters(), lr=0.1)
for batch in torch.randint(512, (200, 64)):
    loss = knot_loss(student(inputs[batch]), probs[batch], cost, weights=weights[batch])
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()

agreement = (student(inputs).argmax(dim=1) == probs.mean(dim=1).argmax(dim=1)).float().mean()
print(f"Agreement with the teachers: {agreement:.0%}")

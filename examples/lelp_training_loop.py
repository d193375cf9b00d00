"""LELP: distill a binary classifier together with pseudo-subclasses of its embeddings."""

import torch
from torch import nn

from fedkd.losses import SubclassProjection, lelp_loss

torch.manual_seed(0)
inputs = torch.randn(512, 8)
encoder, head = nn.Sequential(nn.Linear(8, 64), nn.Tanh()), nn.Linear(64, 2)  # your teacher
with torch.no_grad():
    embeddings = encoder(inputs)
    probs = head(embeddings).softmax(dim=1)
subclass_probs = SubclassProjection(num_subclasses=3).fit_transform(embeddings, probs, head.weight)

# The student has one output for each of 2 classes times 3 subclasses.
student = nn.Sequential(nn.Linear(8, 32), nn.ReLU(), nn.Linear(32, 6), nn.Unflatten(1, (2, 3)))
optimizer = torch.optim.Adam(student.parameters(), lr=0.01)
for batch in torch.randint(512, (300, 64)):
    logits = student(inputs[batch])
    loss = lelp_loss(logits, probs[batch], subclass_probs[batch])
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()

class_logits = student(inputs).logsumexp(dim=2)  # sums the subclass probabilities
agreement = (class_logits.argmax(dim=1) == probs.argmax(dim=1)).float().mean()
print(f"Agreement with the teacher: {agreement:.0%}")

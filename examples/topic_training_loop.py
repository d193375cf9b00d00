"""Wasserstein distillation of a variational topic model with 4 topics and 50 words."""

import torch

from fedkd.losses import topic_distillation_loss

torch.manual_seed(0)
# Use your teacher's posteriors and word distributions, and your bag-of-words counts, here.
teacher = {"teacher_mean": 2 * torch.randn(256, 4), "teacher_std": torch.full((256, 4), 0.3)}
word_probs = (teacher["teacher_mean"].softmax(dim=1) @ (3 * torch.randn(4, 50))).softmax(dim=1)
counts = torch.distributions.Multinomial(40, word_probs).sample()

encoder, decoder = torch.nn.Linear(50, 2 * 4), torch.nn.Linear(4, 50)
optimizer = torch.optim.Adam([*encoder.parameters(), *decoder.parameters()], lr=0.03)
for _ in range(150):
    mean, log_std = encoder(counts.log1p()).chunk(2, dim=1)
    std = log_std.exp()
    logits = decoder((mean + std * torch.randn_like(std)).softmax(dim=1))
    kl = ((mean**2 + std**2 - 1) / 2 - log_std).sum(dim=1)
    negative_elbo = (kl - (counts * logits.log_softmax(dim=1)).sum(dim=1)).mean()
    distillation = topic_distillation_loss(logits, word_probs, mean=mean, std=std, **teacher)
    optimizer.zero_grad()
    (0.5 * negative_elbo + 0.5 * distillation).backward()
    optimizer.step()

agreement = (mean.argmax(dim=1) == teacher["teacher_mean"].argmax(dim=1)).float().mean()
print(f"Documents with the same main topic as in the teacher: {agreement:.0%}")

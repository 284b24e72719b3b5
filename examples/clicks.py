"""A wide and deep model predicts generated clicks. Its tables have 1.7M values, but a step uses only a few rows.

    plesio run --learners 2 --strategy async examples/clicks.py

With `sparse=True`, learners send only these rows, and the parameter server changes only them. The held-out loss falls
from 0.69 to about 0.58.
"""

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import plesio

IDS, FIELDS, WIDTH = 100_000, 4, 16  # a sample has one id in each field, such as the user, the item, the page and the hour


class WideAndDeep(nn.Module):
    """The wide part has one weight for each id. The deep part combines the ids' embeddings (arXiv 1606.07792)."""

    def __init__(self):
        super().__init__()
        self.wide = nn.EmbeddingBag(IDS, 1, mode="sum", sparse=True)
        self.table = nn.Embedding(IDS, WIDTH, sparse=True)
        self.deep = nn.Sequential(nn.Flatten(), nn.Linear(FIELDS * WIDTH, 32), nn.ReLU(), nn.Linear(32, 1))
        nn.init.zeros_(self.wide.weight)
        nn.init.normal_(self.table.weight, std=0.01)

    def forward(self, ids):  # (batch, FIELDS) -> (batch,)
        return (self.wide(ids) + self.deep(self.table(ids))).squeeze(1)


def clicks(count, seed):
    """Return ids, of which a few are very popular, and whether each sample was clicked."""
    appeal = torch.randn(IDS, generator=torch.Generator().manual_seed(0))
    dice, size = torch.Generator().manual_seed(seed), IDS // FIELDS
    ids = (size ** torch.rand(count, FIELDS, generator=dice)).long() - 1 + size * torch.arange(FIELDS)
    return ids, torch.bernoulli(torch.sigmoid(0.8 * appeal[ids].sum(1)), generator=dice)


def loss_of(model, ids, clicked):
    return nn.functional.binary_cross_entropy_with_logits(model(ids), clicked)


torch.manual_seed(0)
model, held_out = WideAndDeep(), clicks(10_000, seed=2)
tables = torch.optim.SparseAdam([model.wide.weight, model.table.weight], lr=0.01)
layers = torch.optim.Adam(model.deep.parameters(), lr=0.003)
loader = DataLoader(TensorDataset(*clicks(100_000, seed=1)), batch_size=256, shuffle=True)

run = plesio.join()
model, tables, layers, loader = run.prepare(model, tables, layers, loader, evaluate=lambda m: loss_of(m, *held_out).item())
for ids, clicked in loader:
    loss = loss_of(model, ids, clicked)
    model.zero_grad()
    loss.backward()
    tables.step()
    layers.step()
    run.log(loss=loss)
if run.first:
    print(f"held-out loss: {loss_of(model, *held_out).item():.3f}")

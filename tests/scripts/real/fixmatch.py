# Semi-supervised training with 200 labels, in the manner of FixMatch: two loaders, of which the small one is repeated.
import argparse
from itertools import cycle

import torch
import torch.nn.functional as F
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import plesio

p = argparse.ArgumentParser()
p.add_argument("--batch-size", type=int, default=16)
p.add_argument("--mu", type=int, default=3, help="ratio of unlabeled to labeled samples in a batch")
p.add_argument("--threshold", type=float, default=0.9)
p.add_argument("--epochs", type=int, default=40)
p.add_argument("--seed", type=int, default=1)
args = p.parse_args()

torch.manual_seed(0)
digits = load_digits()
x, y = torch.tensor(digits.data).float() / 16, torch.tensor(digits.target)
order = torch.randperm(len(x))
x, y = x[order], y[order]
torch.manual_seed(args.seed)
labeled = DataLoader(TensorDataset(x[:200], y[:200]), batch_size=args.batch_size, shuffle=True)
unlabeled = DataLoader(TensorDataset(x[200:1300]), batch_size=args.mu * args.batch_size, shuffle=True, drop_last=True)


def weak(x):
    return x + 0.05 * torch.randn_like(x)


def strong(x):
    return x * (torch.rand_like(x) > 0.2) + 0.1 * torch.randn_like(x)


model = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Dropout(0.2), nn.Linear(128, 10))
optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9, nesterov=True, weight_decay=1e-3)
run = plesio.join()
model, optimizer, unlabeled, labeled = run.prepare(model, optimizer, unlabeled, labeled)

for epoch in range(args.epochs):
    model.train()
    used = 0
    for (xl, yl), (xu,) in zip(cycle(labeled), unlabeled):
        with torch.no_grad():
            probabilities, pseudo = F.softmax(model(weak(xu)), dim=1).max(dim=1)
            mask = (probabilities >= args.threshold).float()
        loss_x = F.cross_entropy(model(weak(xl)), yl)
        loss_u = (F.cross_entropy(model(strong(xu)), pseudo, reduction="none") * mask).mean()
        loss = loss_x + loss_u
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        used += mask.mean().item()
    model.eval()
    with torch.no_grad():
        logits = model(x[1300:])
    test_loss, accuracy = F.cross_entropy(logits, y[1300:]), (logits.argmax(1) == y[1300:]).float().mean()
    print(f"epoch {epoch:2d} loss {loss:.3f} used {used / len(unlabeled):.2f} test loss {test_loss:.4f} acc {accuracy:.3f}")

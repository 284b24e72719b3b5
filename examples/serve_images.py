"""Train a classifier of scikit-learn's 8 x 8 handwritten digits, and serve it. A record is a list of 64 pixels, 0 to 16.

plesio run --name images examples/serve_images.py
plesio serve examples/serve_images.py:Digits --follow runs/images
"""

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import plesio


def build_model() -> nn.Module:
    return nn.Sequential(nn.Unflatten(1, (1, 8, 8)), nn.Conv2d(1, 16, 3), nn.ReLU(), nn.Flatten(), nn.Linear(576, 10))


def data() -> tuple[list[list[float]], list[int]]:
    from sklearn.datasets import load_digits

    images, labels = load_digits(return_X_y=True)
    return images.tolist(), labels.tolist()


class Digits:
    def setup(self) -> None:
        self.model = build_model().eval()  # --follow loads the run's weights into it

    @torch.no_grad()
    def batch(self, records: list[list[float]]) -> list[int]:
        return self.model(torch.tensor(records) / 16).argmax(1).tolist()


if __name__ == "__main__":
    images, labels = map(torch.tensor, data())
    loader = DataLoader(TensorDataset(images[100:] / 16, labels[100:]), batch_size=32, shuffle=True)
    model = build_model()
    model, optimizer, loader = plesio.join().prepare(model, torch.optim.Adam(model.parameters(), 0.01), loader)
    for _ in range(4):
        for x, y in loader:
            nn.functional.cross_entropy(model(x), y).backward()
            optimizer.step()
            optimizer.zero_grad()

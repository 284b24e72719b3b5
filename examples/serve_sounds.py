"""Train a classifier of generated whistles that rise, fall or stay level, and serve it. A record is a list of 1,024 samples.

plesio run --name sounds examples/serve_sounds.py
plesio serve examples/serve_sounds.py:Whistles --follow runs/sounds
"""

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import plesio

LABELS, SAMPLES, WINDOW = ["falling", "level", "rising"], 1024, 64


def build_model() -> nn.Module:
    return nn.Sequential(
        nn.Conv2d(1, 16, 7), nn.ReLU(), nn.AdaptiveMaxPool2d(1), nn.Flatten(), nn.Linear(16, len(LABELS))
    )


def spectrograms(sounds: torch.Tensor) -> torch.Tensor:
    """(sounds, SAMPLES) -> (sounds, 1, frequencies, times)"""
    return (
        torch.stft(sounds, WINDOW, WINDOW, window=torch.hann_window(WINDOW), return_complex=True).abs().log1p()[:, None]
    )


def data(count: int = 1200) -> tuple[list[list[float]], list[str]]:
    generator = torch.Generator().manual_seed(0)
    labels, middle = torch.randint(3, (count, 1), generator=generator), torch.rand(count, 1, generator=generator)
    frequency = 0.15 + 0.2 * middle + 0.1 * (labels - 1) * torch.linspace(-1, 1, SAMPLES)  # in cycles for each sample
    sounds = (2 * torch.pi * frequency.cumsum(1)).sin() + 0.3 * torch.randn(count, SAMPLES, generator=generator)
    return sounds.tolist(), [LABELS[label] for label in labels]


class Whistles:
    def setup(self) -> None:
        self.model = build_model().eval()  # --follow loads the run's weights into it

    @torch.no_grad()
    def batch(self, records: list[list[float]]) -> list[str]:
        return [LABELS[index] for index in self.model(spectrograms(torch.tensor(records))).argmax(1)]


if __name__ == "__main__":
    sounds, labels = (part[100:] for part in data())
    dataset = TensorDataset(spectrograms(torch.tensor(sounds)), torch.tensor([*map(LABELS.index, labels)]))
    model, loader = build_model(), DataLoader(dataset, 32, shuffle=True)
    model, optimizer, loader = plesio.join().prepare(model, torch.optim.Adam(model.parameters(), 0.01), loader)
    for _ in range(4):
        for x, y in loader:
            nn.functional.cross_entropy(model(x), y).backward()
            optimizer.step()
            optimizer.zero_grad()

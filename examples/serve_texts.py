"""Train a classifier of generated reviews, and serve it. A record is a text, such as "the film was dull".

plesio run --name texts examples/serve_texts.py
plesio serve examples/serve_texts.py:Sentiment --follow runs/texts
"""

import random
from zlib import crc32

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import plesio

WORDS = {"negative": "dull awful boring weak poor", "positive": "great lovely superb moving funny"}
FILLERS = "the film plot acting was is really rather and I found it"
LABELS, BUCKETS = list(WORDS), 1024


def build_model() -> nn.Module:
    return nn.Sequential(nn.EmbeddingBag(BUCKETS, 16, padding_idx=0), nn.Linear(16, len(LABELS)))


def encode(texts: list[str]) -> torch.Tensor:
    """Return a number for each word, as (texts, words of the longest text). 0 is padding."""
    rows = [torch.tensor([1 + crc32(word.encode()) % (BUCKETS - 1) for word in text.split()] + [0]) for text in texts]
    return nn.utils.rnn.pad_sequence(rows, batch_first=True)


def data() -> tuple[list[str], list[str]]:
    rng = random.Random(0)
    labels = rng.choices(LABELS, k=2000)
    return [
        " ".join([*rng.sample(FILLERS.split(), rng.randint(1, 6)), rng.choice(WORDS[x].split())]) for x in labels
    ], labels


class Sentiment:
    def setup(self) -> None:
        self.model = build_model().eval()  # --follow loads the run's weights into it

    @torch.no_grad()
    def batch(self, records: list[str]) -> list[str]:
        return [LABELS[index] for index in self.model(encode(records)).argmax(1)]


if __name__ == "__main__":
    texts, labels = (part[100:] for part in data())
    loader = DataLoader(TensorDataset(encode(texts), torch.tensor([*map(LABELS.index, labels)])), 32, shuffle=True)
    model = build_model()
    model, optimizer, loader = plesio.join().prepare(model, torch.optim.Adam(model.parameters(), 0.03), loader)
    for _ in range(3):
        for x, y in loader:
            nn.functional.cross_entropy(model(x), y).backward()
            optimizer.step()
            optimizer.zero_grad()

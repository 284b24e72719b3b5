"""A tiny Llama with tied embeddings and a frozen layer learns to count, with FSDP."""

from pathlib import Path

import torch
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader
from transformers import LlamaConfig, LlamaForCausalLM

import plesio

torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
sizes = {"hidden_size": 32, "intermediate_size": 48, "num_hidden_layers": 2, "num_attention_heads": 2}
model = LlamaForCausalLM(LlamaConfig(vocab_size=33, tie_word_embeddings=True, **sizes))
model.model.layers[0].mlp.requires_grad_(False)
for module in (*model.model.layers, model):
    fully_shard(module)
optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], lr=0.01)
loader = DataLoader((torch.arange(16) + torch.arange(640)[:, None]) % 33, batch_size=8, shuffle=True)

run = plesio.join()
model, optimizer, loader = run.prepare(model, optimizer, loader)
for tokens in loader:
    Path(f"{len(tokens)}-of-8-samples").touch()
    model(tokens, labels=tokens).loss.backward()
    optimizer.step()
    optimizer.zero_grad()
with torch.no_grad():
    logits = model(torch.arange(16)[None]).logits
if run.first:
    torch.save(logits, "logits.pt")

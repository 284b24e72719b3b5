"""Train a tiny language model with the Trainer of transformers, and write down what the Trainer did.

The first argument is a folder for the results; the others are the fields of TrainingArguments, such as max_steps=5. With
the word `kill`, the second learner kills itself at step 10, and the first one waits until it is back.
With KILL_FIRST in the environment, the first learner kills itself when its third epoch begins.
With KILL_SYNCHRONIZER, the learner kills the synchronizer after its step 20.
"""

from __future__ import annotations

import ast
import json
import os
import signal
import sys
from pathlib import Path

import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainerCallback, TrainingArguments

from chaos.processes import descendants, log_file, parent
from chaos.waiting import wait_for
from plesio.integrations.transformers import attach
from plesio.training.run import Run


class Watch(TrainerCallback):
    run: Run

    def __init__(self, out: str, kill: bool) -> None:
        self.out = Path(out)
        self.kill = kill
        self.saves: list[int] = []
        self.log: list[dict[str, float]] = []  # only the entries of this process

    def on_log(self, args, state, control, **kwargs) -> None:  # type: ignore[no-untyped-def]
        self.log.append(state.log_history[-1])

    def on_save(self, args, state, control, **kwargs) -> None:  # type: ignore[no-untyped-def]
        self.saves.append(state.global_step)

    def on_train_begin(self, args, state, control, **kwargs) -> None:  # type: ignore[no-untyped-def]
        if self.run.index == 1 and (self.out / "killed").exists():
            (self.out / "returned").touch()

    def on_epoch_begin(self, args, state, control, **kwargs) -> None:  # type: ignore[no-untyped-def]
        dies = "KILL_FIRST" in os.environ and self.run.index == 0 and len(self.saves) == 2
        if dies and not (self.out / "killed").exists():
            (self.out / "killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)

    def on_step_end(self, args, state, control, **kwargs) -> None:  # type: ignore[no-untyped-def]
        if "KILL_SYNCHRONIZER" in os.environ and state.global_step == 20 and not (self.out / "killed").exists():
            (self.out / "killed").touch()
            others = descendants(parent(os.getppid()))
            os.kill(next(pid for pid in others if log_file(pid).stem == "synchronizer"), signal.SIGKILL)
            wait_for(lambda: "RolledBack" in Path("runs/run/events.jsonl").read_text(), "the roll-back", 120)
        if self.kill and self.run.index == 1 and state.global_step == 10 and not (self.out / "killed").exists():
            (self.out / "killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        if self.kill and self.run.index == 0 and state.global_step == 10:
            wait_for(self.joined_again, "the other learner to join again", 120)
        if self.kill and self.run.index == 0 and state.global_step == 50:
            wait_for((self.out / "returned").exists, "the other learner to train again", 120)

    def joined_again(self) -> bool:
        return Path("runs/run/events.jsonl").read_text().count('"MemberJoined","name":"learner-1"') == 2


def main(out: str, *words: str) -> None:
    torch.manual_seed(1)
    text = torch.arange(96 * 8).view(96, 8) * 7 % 13
    samples = [{"input_ids": row, "labels": row} for row in text]
    config = GPT2Config(
        vocab_size=13, n_positions=8, n_embd=16, n_layer=1, n_head=2, bos_token_id=0, eos_token_id=0,
        resid_pdrop=0, embd_pdrop=0, attn_pdrop=0,
    )  # fmt: skip
    settings = {name: ast.literal_eval(value) for name, _, value in (w.partition("=") for w in words if w != "kill")}
    arguments = TrainingArguments(
        f"{out}/checkpoints", per_device_train_batch_size=4, learning_rate=1e-2, logging_steps=1, eval_strategy="epoch",
        save_strategy="epoch", report_to="none", disable_tqdm=True, seed=3, **settings,
    )  # fmt: skip
    trainer = Trainer(GPT2LMHeadModel(config), arguments, train_dataset=samples, eval_dataset=samples[:16])
    trainer.add_callback(watch := Watch(out, "kill" in words))
    watch.run = run = attach(trainer)
    trainer.train()
    if arguments.load_best_model_at_end:
        trainer.evaluate()
    trainer.save_model(f"{out}/model")
    with open(f"{out}/{run.index}.json", "w") as file:
        state = trainer.state
        found = {"log": watch.log, "saves": watch.saves, "step": run.step, "best": state.best_model_checkpoint}
        json.dump(found | {"history": state.log_history}, file)


if __name__ == "__main__":
    main(*sys.argv[1:])

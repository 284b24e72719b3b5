"""Asynchronous policy optimisation: a policy learns to reverse four digits, from rewards alone.

    plesio run --learners 1 --strategy "localsgd(every=1)" examples/rl.py

Tasks generate rollouts with the newest weights. The trainer takes the first rollouts that arrive, and throws none away. One
worker is killed on the way. With `--staleness 0`, the same code is synchronous: each step waits for its slowest rollout.
"""

import argparse
import functools
import os
import random
import signal
import time
from concurrent.futures import FIRST_COMPLETED, wait

import torch
from torch import nn
from torch.distributions import Categorical

import plesio

LENGTH, DIGITS = 4, 10
PROMPTS, ANSWERS = 16, 8  # a rollout has several prompts, and several answers to each of them


def make_policy():
    return nn.Sequential(
        nn.Embedding(DIGITS, 16), nn.Flatten(), nn.Linear(16 * LENGTH, LENGTH * DIGITS), nn.Unflatten(1, (LENGTH, DIGITS))
    )


@functools.cache  # a worker keeps its follower between tasks
def followed_policy(address, token):
    torch.set_num_threads(1)
    policy = make_policy()
    return policy, plesio.follow(address, policy, token=token)


def generate(address, token, version, seed, seconds):
    """Return a rollout of the policy, which must have this version or a newer one."""
    policy, weights = followed_policy(address, token)
    weights.update()
    while weights.version < version and weights.wait():
        weights.update()
    torch.manual_seed(seed)
    prompts = torch.randint(DIGITS, (PROMPTS, LENGTH))
    with torch.no_grad():
        choices = Categorical(logits=policy(prompts))
    answers = choices.sample((ANSWERS,))  # (ANSWERS, PROMPTS, LENGTH)
    time.sleep(seconds * random.Random(seed).choice([1, 1, 1, 4]))  # like a large model, whose answers are sometimes long
    return {
        "prompts": prompts, "answers": answers, "log_probs": choices.log_prob(answers),
        "rewards": (answers == prompts.flip(1)).float().mean(2, keepdim=True),
        "version": weights.version, "pid": os.getpid(),
    }  # fmt: skip


def loss_of(policy, rollout):
    """Compare each answer with the other answers to its prompt. `weight` corrects for the age of the rollout."""
    log_probs = Categorical(logits=policy(rollout["prompts"])).log_prob(rollout["answers"])
    weight = (log_probs.detach() - rollout["log_probs"]).exp().clamp(max=2.0)
    return -(weight * (rollout["rewards"] - rollout["rewards"].mean(0)) * log_probs).mean()


def batches(submit, steps, size, staleness):
    """Yield `size` rollouts for each step. Each rollout is used at most `staleness` steps after its admission."""
    pending, admitted = {}, 0  # future -> the step of its admission
    for step in range(steps):
        # Admit only as many rollouts as the trainer uses until the oldest one is due.
        while admitted < size * min(steps, min(pending.values(), default=step) + staleness + 1):
            pending[submit(admitted)] = step
            admitted += 1
        batch = []
        while len(batch) < size:
            oldest = min(wait(pending, return_when=FIRST_COMPLETED).done, key=pending.get)
            del pending[oldest]
            batch.append(oldest.result())
        yield batch


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=80)
    parser.add_argument("--workers", type=int, default=4)
    parser.add_argument("--staleness", type=int, default=6, help="how many versions old a rollout may be")
    parser.add_argument("--seconds", type=float, default=0.2, help="how long a short rollout takes")
    args = parser.parse_args()
    torch.manual_seed(0)
    policy = make_policy()
    run = plesio.join()
    policy, optimizer = run.prepare(policy, torch.optim.Adam(policy.parameters(), lr=0.02))
    address, token, oldest = run.address, run.follow_token, 0
    with plesio.connect(workers=args.workers) as pool:

        def submit(number):
            return pool.submit(generate, address, token, run.version, number, args.seconds)

        for step, batch in enumerate(batches(submit, args.steps, args.workers, args.staleness)):
            if step == 0:
                began = time.monotonic()
            if step == args.steps // 2:
                print("killing a generation worker")
                os.kill(batch[0]["pid"], signal.SIGKILL)
            oldest = max(oldest, *(run.version - rollout["version"] for rollout in batch))
            reward = torch.cat([rollout["rewards"] for rollout in batch]).mean()
            run.log(reward=reward)
            optimizer.zero_grad()
            sum(loss_of(policy, rollout) for rollout in batch).backward()
            optimizer.step()
        speed = (args.steps - 1) * args.workers / (time.monotonic() - began)
    print(f"reward {reward:.3f}, {speed:.2f} rollouts per second, the oldest was {oldest} versions old")


if __name__ == "__main__":
    main()

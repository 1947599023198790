"""On-policy GRPO without a KL term: the server samples, data-parallel trainers learn and send the weights back."""

import json
import os
import sys
import time
from typing import Any
from urllib.request import urlopen

import torch
import torch.distributed as dist
from bigram import TOKENS, new_model, reward
from torch.nn.parallel import DistributedDataParallel

STEPS = int(os.environ.get("STEPS", "60"))
PAUSE = float(os.environ.get("PAUSE", "0"))
SAMPLES = 8  # Completions of each prompt, which are compared with each other.


def ask(path: str, **body: object) -> Any:
    with urlopen(sys.argv[1] + path, json.dumps(body).encode(), timeout=60) as answer:
        return json.load(answer)


def send_weights() -> None:
    if rank == 0:
        ask("/weights", **{name: values.tolist() for name, values in policy.state_dict().items()})
    dist.barrier()


dist.init_process_group("gloo")
rank, size = dist.get_rank(), dist.get_world_size()
policy, first = new_model(), 0
if os.path.exists("checkpoint.pt"):
    saved = torch.load("checkpoint.pt")
    policy.load_state_dict(saved["model"])
    first = saved["step"]
model = DistributedDataParallel(policy)
optimizer = torch.optim.SGD(model.parameters(), lr=10)
print(f"trainer {rank} of {size} starts at step {first}")

prompts = torch.arange(TOKENS).repeat_interleave(SAMPLES).tolist()
send_weights()
for step in range(first + 1, STEPS + 1):
    sequences = torch.tensor(ask("/generate", prompts=prompts, seed=step * size + rank))
    rewards = reward(sequences).view(TOKENS, SAMPLES)
    advantages = (rewards - rewards.mean(1, keepdim=True)) / (rewards.std(1, keepdim=True) + 1e-4)
    log_probs = model(sequences[:, :-1]).log_softmax(2).gather(2, sequences[:, 1:, None])
    optimizer.zero_grad()
    (-advantages.view(-1, 1, 1) * log_probs).mean().backward()
    optimizer.step()
    send_weights()
    time.sleep(PAUSE)
    if rank == 0 and step % 20 == 0:
        torch.save({"model": policy.state_dict(), "step": step}, "checkpoint.new")
        os.replace("checkpoint.new", "checkpoint.pt")
        print(f"step {step} reward {rewards.mean():.2f}")

if rank == 0:
    rewards = reward(torch.tensor(ask("/generate", prompts=list(range(TOKENS)), seed=None)))
    print(f"the server answers {int((rewards == 1).sum())} of {TOKENS} prompts correctly")
dist.destroy_process_group()

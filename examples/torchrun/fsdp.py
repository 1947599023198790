"""FSDP2 with a distributed checkpoint: any number of ranks goes on from what another number has saved."""

import hashlib
import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

STEPS = int(os.environ.get("STEPS", "60"))
PAUSE = float(os.environ.get("PAUSE", "0"))

dist.init_process_group("nccl" if torch.cuda.is_available() else "gloo")
kind = "cuda" if torch.cuda.is_available() else "cpu"
if kind == "cuda":
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
mesh = init_device_mesh(kind, (dist.get_world_size(),))
torch.manual_seed(0)
model = torch.nn.Sequential(*[torch.nn.Linear(64, 64) for _ in range(4)]).to(kind)
for layer in model:
    fully_shard(layer, mesh=mesh)
fully_shard(model, mesh=mesh)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)

first = 0
if saved := sorted(Path("out").glob("step-*/.metadata")):
    weights, moments = get_state_dict(model, optimizer)
    state = {"model": weights, "optimizer": moments, "step": 0}
    dcp.load(state, checkpoint_id=saved[-1].parent)
    set_state_dict(model, optimizer, model_state_dict=state["model"], optim_state_dict=state["optimizer"])
    first = state["step"]
print(f"rank {dist.get_rank()} of {dist.get_world_size()} starts at step {first}", flush=True)

inputs = torch.randn(32, 64, device=kind)
for step in range(first + 1, STEPS + 1):
    loss = ((model(inputs) - inputs.roll(1, 1)) ** 2).mean()
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    time.sleep(PAUSE)
    if step % 20 == 0:
        weights, moments = get_state_dict(model, optimizer)
        dcp.save({"model": weights, "optimizer": moments, "step": step}, checkpoint_id=f"out/step-{step:06}")
print(f"rank {dist.get_rank()} ends at step {STEPS}", flush=True)
# With the same number of ranks, restarts change no bit of the result.
values = [parameter.full_tensor().tolist() for parameter in model.parameters()]
if dist.get_rank() == 0:
    print(f"weights {hashlib.sha256(repr(values).encode()).hexdigest()[:16]}", flush=True)
dist.destroy_process_group()

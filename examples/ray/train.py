"""A linear fit with Ray Train. It goes on from its last checkpoint if a node is lost, or if the job starts again."""

import os
import tempfile
import time
from pathlib import Path

import ray.train
import torch
from ray.train import Checkpoint, FailureConfig, RunConfig, ScalingConfig
from ray.train.torch import TorchTrainer, prepare_model

STEPS = int(os.environ.get("STEPS", "40"))


def train() -> None:
    torch.manual_seed(0)
    model, first = torch.nn.Linear(8, 1), 0
    checkpoint = ray.train.get_checkpoint()
    if checkpoint is not None:
        with checkpoint.as_directory() as directory:
            saved = torch.load(Path(directory) / "model.pt")
        model.load_state_dict(saved["model"])
        first = saved["step"]
    rank = ray.train.get_context().get_world_rank()
    print(f"worker {rank} starts at step {first}", flush=True)
    model = prepare_model(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    for step in range(first + 1, STEPS + 1):
        inputs = torch.randn(32, 8)
        loss = ((model(inputs) - inputs.sum(1, keepdim=True)) ** 2).mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        time.sleep(float(os.environ.get("PAUSE", "0")))
        if step % 10 == 0:
            with tempfile.TemporaryDirectory() as directory:
                torch.save({"model": model.module.state_dict(), "step": step}, Path(directory) / "model.pt")
                saved = Checkpoint.from_directory(directory) if rank == 0 else None
                ray.train.report({"loss": loss.item()}, checkpoint=saved)
            print(f"worker {rank} is at step {step}", flush=True)


trainer = TorchTrainer(
    train,
    scaling_config=ScalingConfig(num_workers=2, placement_strategy="SPREAD"),
    run_config=RunConfig("fit", storage_path=str(Path("results").absolute()), failure_config=FailureConfig(max_failures=3)),
)
print(f"loss {trainer.fit().metrics['loss']:.4f}", flush=True)

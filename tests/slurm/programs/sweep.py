"""Hydra sweeps this through submitit."""

import os
from pathlib import Path

import hydra
from omegaconf import DictConfig


@hydra.main(version_base=None)
def train(config: DictConfig) -> None:
    """Leaves a mark."""
    Path(f"rate-{config.rate}").write_text(f"{config.rate} on {os.environ['SLURM_GPUS_ON_NODE']} GPUs\n")


train()

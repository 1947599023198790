"""Handwritten digits with Lightning, which goes on from its last checkpoint."""

import argparse
import os
import time

import lightning
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from sklearn.datasets import load_digits
from torch.utils.data import DataLoader, TensorDataset


class Digits(lightning.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Linear(64, 32), torch.nn.ReLU(), torch.nn.Linear(32, 10))

    def on_train_start(self) -> None:
        print(f"rank {self.global_rank} of {self.trainer.world_size} starts at step {self.global_step}", flush=True)

    def training_step(self, batch: list[torch.Tensor], _index: int) -> torch.Tensor:
        time.sleep(float(os.environ.get("PAUSE", "0")))
        images, labels = batch
        return torch.nn.functional.cross_entropy(self.layers(images), labels)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.2)


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--nodes", type=int, default=2)
    parser.add_argument("--devices", type=int, default=2)
    args = parser.parse_args()
    images, labels = load_digits(return_X_y=True)
    data = TensorDataset(torch.tensor(images / 16, dtype=torch.float32), torch.tensor(labels))
    trainer = lightning.Trainer(
        accelerator="gpu" if torch.cuda.is_available() else "cpu",
        devices=args.devices,
        num_nodes=args.nodes,
        strategy="ddp",
        max_steps=int(os.environ.get("STEPS", "60")),
        callbacks=[ModelCheckpoint("out", save_last=True, every_n_train_steps=int(os.environ.get("SAVE_STEPS", "20")))],
        logger=False,
        enable_progress_bar=False,
    )
    trainer.fit(Digits(), DataLoader(data, batch_size=32), ckpt_path="last")
    print(f"rank {trainer.global_rank} of {trainer.world_size} ends at step {trainer.global_step}", flush=True)

"""Lightning under srun. On SIGUSR1 it saves and calls `scontrol requeue` by itself."""

import os
import time
from pathlib import Path

import lightning
import torch


class Model(lightning.LightningModule):
    """Slow until it has been queued again."""

    def __init__(self) -> None:
        super().__init__()
        self.layer = torch.nn.Linear(2, 1)

    def on_train_start(self) -> None:
        """Says whether it has resumed."""
        print(f"rank {self.global_rank} of {self.trainer.world_size} resumes: {self.global_step > 0}", flush=True)

    def training_step(self, batch: list[torch.Tensor]) -> torch.Tensor:
        """Any loss will do."""
        if "SLURM_RESTART_COUNT" not in os.environ:
            time.sleep(0.5)
        if self.global_step == 3:
            Path("trains").touch()
        return self.layer(batch[0]).square().mean()

    def configure_optimizers(self) -> torch.optim.Optimizer:
        """Lightning asks for it."""
        return torch.optim.SGD(self.parameters(), lr=0.01)


data = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(torch.ones(8, 2)))
trainer = lightning.Trainer(accelerator="cpu", num_nodes=2, strategy="ddp", max_steps=400, enable_progress_bar=False, logger=False, enable_checkpointing=False)
trainer.fit(Model(), data)

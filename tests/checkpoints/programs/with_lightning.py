"""Lightning, which resumes through its link `last*.ckpt`, and pauses before it moves that."""

import lightning
import regression
import slow_disk
import torch
from lightning.pytorch.callbacks import ModelCheckpoint


class Model(lightning.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.layers = regression.model()

    def on_train_start(self) -> None:
        slow_disk.report_start(self.global_step)

    def training_step(self, inputs: torch.Tensor) -> torch.Tensor:
        return regression.loss(self.layers, inputs)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.Adam(self.parameters(), lr=0.01)


class SlowCheckpoint(ModelCheckpoint):
    def _link_checkpoint(self, trainer: lightning.Trainer, filepath: str, linkpath: str) -> None:
        slow_disk.pause_in_save(trainer.global_step)
        super()._link_checkpoint(trainer, filepath, linkpath)


saver = SlowCheckpoint("out", every_n_train_steps=slow_disk.SAVE_STEPS, save_top_k=-1, save_last="link")
trainer = lightning.Trainer(max_steps=slow_disk.STEPS, accelerator="cpu", callbacks=[saver], logger=False, enable_progress_bar=False)
model, loader = Model(), torch.utils.data.DataLoader([regression.sample(number) for number in range(1000)])
trainer.fit(model, loader, ckpt_path="last")
regression.report(model)

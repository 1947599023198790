"""Transformers' `Trainer`, which pauses between its model and its optimizer."""

from pathlib import Path

import regression
import slow_disk
import torch
from transformers import Trainer, TrainingArguments
from transformers.trainer_utils import get_last_checkpoint


class Model(torch.nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layers = regression.model()

    def forward(self, inputs: torch.Tensor) -> dict[str, torch.Tensor]:
        return {"loss": regression.loss(self.layers, inputs)}


arguments = TrainingArguments("out", max_steps=slow_disk.STEPS, save_steps=slow_disk.SAVE_STEPS, learning_rate=0.01, use_cpu=True, report_to=[])
trainer = Trainer(Model(), arguments, train_dataset=[{"inputs": regression.sample(number)} for number in range(1000)])
regression.pause_before_saving("optimizer", lambda: trainer.state.global_step)
last = get_last_checkpoint("out") if Path("out").is_dir() else None
slow_disk.report_start(int(last.rpartition("-")[2]) if last else 0)
trainer.train(resume_from_checkpoint=last)
regression.report(trainer.model)

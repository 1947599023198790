"""Accelerate's `save_state` into one directory, again and again, followed by a file of the script's own."""

import time
from pathlib import Path

import regression
import slow_disk
import torch
from accelerate import Accelerator

accelerator, model, step = Accelerator(cpu=True), regression.model(), 0
model, optimizer = accelerator.prepare(model, torch.optim.Adam(model.parameters(), lr=0.01))
if Path("out/last").exists():
    accelerator.load_state("out/last")
    step = int(Path("out/last/step.txt").read_text())
slow_disk.report_start(step)
while step < slow_disk.STEPS:
    step += 1
    accelerator.backward(regression.loss(model, regression.sample(2 * step + accelerator.process_index)))
    optimizer.step()
    optimizer.zero_grad()
    if step % slow_disk.SAVE_STEPS == 0:
        accelerator.save_state("out/last")
        slow_disk.pause_in_save(step)
        if accelerator.is_main_process:
            Path("out/last/step.txt").write_text(str(step))
        # Checkpoints that replace each other sooner cannot be copied.
        time.sleep(3)
regression.report(model)
accelerator.end_training()

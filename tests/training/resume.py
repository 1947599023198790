"""Saves through the frameworks into directories that another job uses too. After a restart, prints whose checkpoints they find."""

from __future__ import annotations

import os
import signal
import sys
from pathlib import Path

import lightning
import safetensors.torch
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.demos.boring_classes import BoringModel
from transformers.trainer_utils import get_last_checkpoint

job = int(os.environ["BERTH_JOB_ID"])
saver = ModelCheckpoint("out", save_last=True, save_top_k=0)
trainer = lightning.Trainer(accelerator="cpu", max_steps=job, logger=False, enable_progress_bar=False, callbacks=[saver])
connector = trainer._checkpoint_connector
unasked, last = (connector._parse_ckpt_path(lightning.pytorch.trainer.states.TrainerFn.FITTING, name, True, True) for name in (None, "last"))
if os.environ["BERTH_ATTEMPT"] != "1":
    found = [unasked, last, get_last_checkpoint("out"), *Path("out").glob("*.pt"), *Path("out").glob("*.safetensors")]
    print("found:", *map(os.path.basename, found))
    sys.exit()

assert (unasked, last) == (None, None), (unasked, last)
trainer.fit(BoringModel())
trainer.save_checkpoint(connector.hpc_save_path(trainer.default_root_dir))
torch.save({"step": job}, f"out/weights-{job}0.pt")
safetensors.torch.save_file({"weight": torch.ones(1)}, f"out/model-{job}0.safetensors")
Path(f"out/checkpoint-{job}0").mkdir()
Path(f"out/checkpoint-{job}0/trainer_state.json").write_text(f'{{"global_step": {job}0}}')
Path(f"saved-{job}").touch()
signal.pause()

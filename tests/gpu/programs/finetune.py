"""Trains a small GPT-2 with dropout: finetune.py Trainer|Lightning [CHECKPOINT]. With KILL_AT, a first attempt kills itself at that batch."""

from __future__ import annotations

import os
import signal
import sys
import time
from typing import Any

import torch
import transformers
from ranks import DEVICE, make_deterministic, print_weights

STEPS, SAVE_STEPS, BATCH = 120, 30, 8

framework, checkpoint = sys.argv[1], next(iter(sys.argv[2:]), None)
make_deterministic()
transformers.set_seed(0)
model = transformers.GPT2LMHeadModel(transformers.GPT2Config(n_layer=2, n_embd=128, n_head=2, vocab_size=999, attn_implementation="eager"))


class Rows(torch.utils.data.Dataset):
    tokens, taken = torch.randint(999, (2000, 32)), 0

    def __len__(self) -> int:
        return len(self.tokens)

    def __getitem__(self, index: int) -> dict[str, torch.Tensor]:
        self.taken += 1
        if os.environ["BERTH_ATTEMPT"] == "1" and self.taken == BATCH * int(os.environ.get("KILL_AT", "0")):
            os.kill(os.getpid(), signal.SIGKILL)
        time.sleep(0.008)
        return {"input_ids": self.tokens[index], "labels": self.tokens[index]}


if framework == "Trainer":
    settings = transformers.TrainingArguments("out", max_steps=STEPS, bf16=DEVICE == "cuda", save_steps=SAVE_STEPS, report_to=[], disable_tqdm=True)
    transformers.Trainer(model, settings, train_dataset=Rows()).train(checkpoint)
else:
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.model = model.train()

        def training_step(self, batch: dict[str, torch.Tensor]) -> Any:
            return self.model(**batch).loss

        def configure_optimizers(self) -> Any:
            return torch.optim.AdamW(self.parameters())

    saver = lightning.pytorch.callbacks.ModelCheckpoint("out", every_n_train_steps=SAVE_STEPS)
    trainer = lightning.Trainer(max_steps=STEPS, logger=False, enable_progress_bar=False, callbacks=[saver])
    trainer.fit(Module(), torch.utils.data.DataLoader(Rows(), BATCH, shuffle=True), ckpt_path=checkpoint)
print_weights(framework, model)

"""Transformers' Trainer with distilgpt2, which knows nothing of Berth: trainer.py LOG OUT."""

import os
import sys
import time

import torch
from transformers import AutoModelForCausalLM, Trainer, TrainerCallback, TrainingArguments
from transformers.trainer_utils import get_last_checkpoint

log, out = sys.argv[1:3]


class Log(TrainerCallback):
    """Writes down when each step has begun."""

    def on_step_begin(self, args, state, _control, **_rest):
        with open(log, "a") as file:
            file.write(f"{time.time():.3f} {state.global_step} {args.process_index} {args.world_size} {os.getpid()}\n")
        time.sleep(1)


lines = [{"input_ids": line, "labels": line} for line in torch.arange(4096).view(-1, 8)]
settings = TrainingArguments(out, max_steps=10**6, per_device_train_batch_size=1, save_total_limit=1, report_to=[], disable_tqdm=True, use_cpu=True)
model = AutoModelForCausalLM.from_pretrained(os.environ["MODEL"])
trainer = Trainer(model=model, args=settings, train_dataset=lines, callbacks=[Log()])
trainer.train(resume_from_checkpoint=get_last_checkpoint(out))

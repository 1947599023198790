"""A small language model with the Trainer of Transformers, which goes on from its last checkpoint."""

import os
import time

import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments
from transformers.trainer_utils import get_last_checkpoint

OUT = os.environ.get("OUT", "out")


class Counting(torch.utils.data.Dataset):
    """Lines that count up."""

    def __len__(self) -> int:
        return 256

    def __getitem__(self, index: int) -> dict[str, torch.Tensor]:
        time.sleep(float(os.environ.get("PAUSE", "0")) / 4)
        tokens = (torch.arange(16) + index) % 50
        return {"input_ids": tokens, "labels": tokens}


config = GPT2Config(vocab_size=50, n_positions=16, n_embd=32, n_layer=1, n_head=2)
settings = TrainingArguments(
    output_dir=OUT,
    max_steps=int(os.environ.get("STEPS", "40")),
    per_device_train_batch_size=4,
    save_steps=int(os.environ.get("SAVE_STEPS", "20")),
    logging_steps=10,
    report_to=[],
    disable_tqdm=True,
    use_cpu=not torch.cuda.is_available(),
)
trainer = Trainer(model=GPT2LMHeadModel(config), args=settings, train_dataset=Counting())
last = get_last_checkpoint(OUT) if os.path.isdir(OUT) else None
print(f"rank {settings.process_index} of {settings.world_size} starts from {last}", flush=True)
result = trainer.train(resume_from_checkpoint=last)
print(f"rank {settings.process_index} of {settings.world_size} ends at step {result.global_step}", flush=True)

"""Transformers' Trainer, with an evaluation after each epoch."""

import glob

from transformers import Trainer, TrainerCallback, TrainingArguments

# isort: split
from recording import ACCUMULATE, BATCH, EPOCHS, LOADER, SAVE_STEPS, Model, Samples, record, record_weights, seed


class Record(TrainerCallback):
    def on_log(self, _args, state, _control, logs, **_rest) -> None:
        record("step", state.global_step, logs.get("loss"), logs.get("learning_rate"), logs.get("train_loss"))


seed()
arguments = TrainingArguments(
    "out",
    num_train_epochs=EPOCHS,
    per_device_train_batch_size=BATCH,
    gradient_accumulation_steps=ACCUMULATE,
    save_steps=SAVE_STEPS,
    logging_steps=4,
    eval_strategy="epoch",
    report_to=[],
    disable_tqdm=True,
    use_cpu=True,
    **{f"dataloader_{name}": value for name, value in LOADER.items()},
)
trainer = Trainer(Model(), arguments, train_dataset=Samples(), eval_dataset=Samples(8), callbacks=[Record()])
trainer.train(resume_from_checkpoint=bool(glob.glob("out/checkpoint-*")))
record_weights(trainer.model)

"""Transformers' Trainer, with an evaluation after each epoch."""

import glob

from transformers import Trainer, TrainerCallback, TrainingArguments, __version__

# isort: split
from recording import ACCUMULATE, BATCH, EPOCHS, LOADER, SAVE_STEPS, Model, Samples, record, record_weights, seed


class Record(TrainerCallback):
    def on_log(self, _args, state, _control, logs, **_rest) -> None:
        # Before 5.3, the sum of the losses is out of the hooks' reach.
        losses = logs if tuple(map(int, __version__.split(".")[:2])) >= (5, 3) else {}
        record("step", state.global_step, losses.get("loss"), logs.get("learning_rate"), losses.get("train_loss"))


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

"""Small trainings in each framework, which know nothing of Berth. Each returns its weights, after a resume if it is given a checkpoint."""

from __future__ import annotations

import glob
import hashlib
from typing import Any

import accelerate
import lightning
import torch
import torch.distributed as dist
import transformers

STEPS, SAVE_STEP = 7, 4
ROWS = [{"rows": torch.full((4,), number / 20)} for number in range(20)]


class Model(torch.nn.Linear):
    def __init__(self) -> None:
        transformers.set_seed(0)
        super().__init__(4, 4)

    def forward(self, rows: torch.Tensor) -> dict[str, torch.Tensor]:
        return {"loss": torch.dropout(super().forward(rows), 0.1, True).square().mean()}


def loader() -> Any:
    return torch.utils.data.DataLoader(ROWS, 2, shuffle=True)


def weights(model: torch.nn.Module) -> str:
    return hashlib.sha256(b"".join(weight.detach().numpy().tobytes() for weight in model.parameters())).hexdigest()


def with_ddp(_resumes: bool) -> str:
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    model = torch.nn.parallel.DistributedDataParallel(Model())
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for batch in loader():
        model(**batch)["loss"].backward()
        optimizer.step()
        dist.barrier()
    torch.save(model.state_dict(), "ddp.pt")
    dist.destroy_process_group()
    return weights(model)


def with_trainer(resumes: bool) -> str:
    quiet = {"report_to": [], "disable_tqdm": True, "use_cpu": True}
    settings = transformers.TrainingArguments("trainer", max_steps=STEPS, save_steps=SAVE_STEP, per_device_train_batch_size=2, **quiet)
    trainer = transformers.Trainer(Model(), settings, train_dataset=ROWS)
    trainer.train(f"trainer/checkpoint-{SAVE_STEP}" if resumes else None)
    return weights(trainer.model)


class Module(lightning.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.model = Model()

    def training_step(self, batch: dict[str, torch.Tensor]) -> Any:
        return self.model(**batch)

    def configure_optimizers(self) -> Any:
        return torch.optim.SGD(self.parameters(), 0.1)


def with_lightning(resumes: bool) -> str:
    module, saver = Module(), lightning.pytorch.callbacks.ModelCheckpoint("lightning", every_n_train_steps=SAVE_STEP)
    trainer = lightning.Trainer(max_steps=STEPS, logger=False, enable_progress_bar=False, enable_model_summary=False, callbacks=[saver])
    trainer.fit(module, loader(), ckpt_path=min(glob.glob("lightning/*.ckpt")) if resumes else None)
    return weights(module)


def with_accelerate(resumes: bool) -> str:
    accelerator, model = accelerate.Accelerator(cpu=True), Model()
    model, optimizer, batches = accelerator.prepare(model, torch.optim.SGD(model.parameters(), 0.1), loader())
    if resumes:
        accelerator.load_state("accelerate")
        batches = accelerator.skip_first_batches(batches, SAVE_STEP)
    for step, batch in enumerate(batches, 1):
        accelerator.backward(model(**batch)["loss"])
        optimizer.step()
        optimizer.zero_grad()
        if step == SAVE_STEP and not resumes:
            accelerator.save_state("accelerate")
    return weights(model)


def run_all() -> dict[str, list[str]]:
    """For each framework: the weights of an unbroken run, and those of a resumed one."""
    return {train.__name__: [train(False), train(True)] for train in (with_ddp, with_trainer, with_lightning, with_accelerate)}

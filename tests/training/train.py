"""train.py DIRECTORY CASE...: trains one epoch on two devices in each case, and notes which process saw which samples.

Importing the frameworks costs far more than training, so several cases run in forks of one process.
"""

from __future__ import annotations

import importlib
import json
import multiprocessing
import os
import sys
from pathlib import Path
from typing import Any
from unittest import mock

import torch
from torch import distributed
from torch.utils.data import DataLoader, DistributedSampler

SAMPLES = torch.arange(24.0)[:, None]


def note(rank: int, size: int, batch: torch.Tensor, **more: object) -> None:
    directory, case = sys.argv[1:]
    line = {"case": case, "rank": rank, "size": size, "samples": batch.flatten().tolist(), **more}
    with Path(directory, str(os.getpid())).open("a") as file:
        print(json.dumps(line), file=file)


def spawned(rank: int) -> None:
    distributed.init_process_group("gloo", f"file://{sys.argv[1]}.store", rank=rank, world_size=2)
    for batch in DataLoader(SAMPLES, 4, sampler=DistributedSampler(SAMPLES)):
        note(distributed.get_rank(), distributed.get_world_size(), batch)
    distributed.barrier()
    distributed.destroy_process_group()


def lightning_trainer(package: str, strategy: str) -> None:
    lightning = importlib.import_module(package)
    # Loggers and `rank_zero_only` go by this until a trainer exists.
    first_rank = lightning.utilities.rank_zero_only.rank

    class Model(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.layer = torch.nn.Linear(1, 1)

        def training_step(self, batch: torch.Tensor) -> torch.Tensor:
            note(self.global_rank, self.trainer.world_size, batch, first_rank=first_rank, weight=self.layer.weight.item())
            return self.layer(batch).sum()

        def configure_optimizers(self) -> object:
            return torch.optim.SGD(self.parameters(), 0.5)

    trainer = lightning.Trainer(accelerator="cpu", devices=2, strategy=strategy, max_epochs=1, barebones=True)
    trainer.fit(Model(), DataLoader(SAMPLES, 4))


def fabric() -> None:
    from lightning import Fabric

    def loop(fabric: Fabric) -> None:
        for batch in fabric.setup_dataloaders(DataLoader(SAMPLES, 4)):
            note(fabric.global_rank, fabric.world_size, batch)

    Fabric(accelerator="cpu", devices=2, strategy="ddp_fork").launch(loop)


def training_arguments(**options: object) -> Any:
    from accelerate import PartialState
    from transformers import TrainingArguments

    prepare, init = PartialState._prepare_backend, distributed.init_process_group

    def prepare_with_cuda(*args: object) -> object:
        with mock.patch("torch.cuda.is_available", return_value=True):
            return prepare(*args)

    # The choice between `DataParallel` and one GPU for each process sees two GPUs. The computation stays on the CPU.
    with (
        mock.patch.object(PartialState, "_prepare_backend", prepare_with_cuda),
        mock.patch("torch.distributed.init_process_group", lambda **_: init("gloo")),
        mock.patch("torch.cuda.device_count", return_value=2),
        mock.patch("torch.cuda.is_available", return_value=False),
        mock.patch.dict(os.environ, ACCELERATE_TORCH_DEVICE="cpu"),
    ):
        return TrainingArguments(f"{sys.argv[1]}.out", save_strategy="no", report_to=[], **options)


def trainer_fsdp() -> None:
    """`Trainer` refuses FSDP in any other mode."""
    assert training_arguments(fsdp=True).parallel_mode.value == "distributed"


def trainer() -> None:
    from transformers import Trainer

    class Model(torch.nn.Linear):
        def forward(self, x: torch.Tensor) -> dict[str, Any]:
            note(args.process_index, args.world_size, x, gpus=args.n_gpu, mode=args.parallel_mode.value)
            return {"loss": super().forward(x).sum()}

    args = training_arguments(per_device_train_batch_size=4, num_train_epochs=1)
    assert args.n_gpu == 2, f"Trainer uses {args.n_gpu} of 2 GPUs"
    Trainer(Model(1, 1), args, train_dataset=[{"x": x} for x in SAMPLES]).train()


def accelerate() -> None:
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True)
    for batch in accelerator.prepare(DataLoader(SAMPLES, 4)):
        note(accelerator.process_index, accelerator.num_processes, batch, mode=accelerator.distributed_type.value)


def accelerate_launched() -> None:
    """Through the agent that is behind both `torchrun` and `accelerate launch --multi_gpu`."""
    from torch.distributed.launcher import LaunchConfig, elastic_launch

    rendezvous = {"rdzv_backend": "c10d", "rdzv_endpoint": "127.0.0.1:0", "local_addr": "127.0.0.1", "run_id": "test"}
    elastic_launch(LaunchConfig(1, 1, 2, start_method="fork", max_restarts=0, **rendezvous), accelerate)()


def rank_variables() -> None:
    """A script that works only under a launcher, or in a job."""
    accelerate()
    assert [os.environ[name] for name in ("RANK", "LOCAL_RANK", "WORLD_SIZE", "SLURM_NTASKS")] == ["0", "0", "1", "1"]
    distributed.barrier()
    distributed.destroy_process_group()
    distributed.init_process_group("gloo")
    assert distributed.get_world_size() == 1


CASES = {
    "spawn": lambda: torch.multiprocessing.spawn(spawned, nprocs=2),
    "lightning": lambda: lightning_trainer("lightning.pytorch", "auto"),
    "pytorch_lightning": lambda: lightning_trainer("pytorch_lightning", "ddp_fork"),
    **{case.__name__: case for case in (fabric, trainer, trainer_fsdp, accelerate, accelerate_launched, rank_variables)},
}


def run(case: str) -> None:
    # Lightning starts its other ranks with these arguments.
    sys.argv[2:] = [case]
    torch.manual_seed(0)
    CASES[case]()


def main(directory: str, *cases: str) -> None:
    Path(directory).mkdir(exist_ok=True)
    if len(cases) == 1:
        return run(cases[0])
    for module in ("lightning", "transformers.trainer"):
        importlib.import_module(module)
    for case in cases:
        process = multiprocessing.get_context("fork").Process(target=run, args=(case,))
        process.start()
        process.join()
        assert process.exitcode == 0, case


if __name__ == "__main__":
    main(*sys.argv[1:])

"""What Berth's hooks cost a step: torchrun --standalone --nproc-per-node 2 sdk/hooks/bench/trainers.py

Each framework trains a small model on all ranks, with an agent's socket that reads. The time inside Berth's hooks is taken on
rank 0, waiting for the other ranks included, and the CPU time of the thread that sends is added. Comparing whole runs would
not do: they differ by more than what is measured.
"""

from __future__ import annotations

import os
import socket
import sys
import tempfile
import threading
import time
from pathlib import Path
from typing import Any, Callable

STEPS = 600
#: Steps before the measurement, in which the ranks find out how seldom they need to meet.
WARM = 130
BATCH = 128
WIDTH = 256


class Meter:
    """Sums the time inside functions."""

    def __init__(self) -> None:
        self.seconds = 0.0
        self.marks: list[tuple[float, float]] = []

    def around(self, function: Callable[..., Any], weight: int = 1) -> Callable[..., Any]:
        def timed(*args: Any, **kwargs: Any) -> Any:
            began = time.perf_counter()
            result = function(*args, **kwargs)
            self.seconds += weight * (time.perf_counter() - began)
            return result

        return timed

    def step(self) -> None:
        senders = [thread.ident or 0 for thread in threading.enumerate() if thread.name == "berth-channel"]
        sending = sum(time.clock_gettime(time.pthread_getcpuclockid(ident)) for ident in senders)
        self.marks.append((time.perf_counter(), self.seconds + sending))

    def tell(self, name: str) -> None:
        steps = len(self.marks) - 1 - WARM
        whole, own = ((last - first) / steps for first, last in zip(self.marks[WARM], self.marks[-1]))
        if os.environ["RANK"] == "0":
            print(f"{name:<13} step {whole * 1e3:5.1f} ms, of which Berth {own * 1e6:4.0f} µs: {own / whole:.2%}", flush=True)
        self.marks.clear()


METER = Meter()


def listen(path: str) -> None:
    """Reads what the task says."""
    server = socket.socket(socket.AF_UNIX)
    server.bind(path)
    server.listen()

    def serve() -> None:
        connection, _ = server.accept()
        while connection.recv(65536):
            pass

    threading.Thread(target=serve, daemon=True).start()


def problem() -> tuple[Any, Any, Any]:
    """A model that returns its loss, an optimizer, and batches."""
    import torch

    class Model(torch.nn.Sequential):
        def forward(self, inputs: torch.Tensor) -> dict[str, torch.Tensor]:
            METER.step()
            return {"loss": (super().forward(inputs) - inputs).square().mean()}

    model = Model(*[torch.nn.Linear(WIDTH, WIDTH) for _ in range(8)])
    data = [{"inputs": torch.randn(BATCH, WIDTH)}] * STEPS * int(os.environ["WORLD_SIZE"])
    return model, torch.optim.AdamW(model.parameters()), torch.utils.data.DataLoader(data)


def accelerate(directory: str) -> None:
    from accelerate import Accelerator
    from accelerate.utils import ProjectConfiguration

    accelerator = Accelerator(cpu=True, project_config=ProjectConfiguration(directory, automatic_checkpoint_naming=True))
    model, optimizer, batches = accelerator.prepare(*problem())
    for batch in accelerator.skip_first_batches(batches, 0):
        accelerator.backward(model(**batch)["loss"])
        optimizer.step()
        optimizer.zero_grad()


def pytorch(_directory: str) -> None:
    import torch

    model, optimizer, batches = problem()
    model = torch.nn.parallel.DistributedDataParallel(model)
    for _, batch in zip(range(STEPS), batches):
        model(**batch)["loss"].backward()
        optimizer.step()
        optimizer.zero_grad()


def transformers(directory: str) -> None:
    from transformers import Trainer, TrainingArguments

    model, _, batches = problem()
    quiet = {"save_strategy": "no", "logging_strategy": "no", "disable_tqdm": True, "ddp_find_unused_parameters": False}
    settings = TrainingArguments(directory, max_steps=STEPS, per_device_train_batch_size=1, use_cpu=True, **quiet)
    trainer = Trainer(model, settings, train_dataset=batches.dataset)
    (own,) = (callback for callback in trainer.callback_handler.callbacks if type(callback).__name__ == "Berth")
    own.on_step_end = METER.around(own.on_step_end)
    trainer.train()


def lightning(directory: str) -> None:
    from berth_hooks import reporter
    from lightning import LightningModule, Trainer

    model, optimizer, batches = problem()

    class Module(LightningModule):
        def training_step(self, batch: dict[str, Any]) -> Any:
            return model(**batch)

        def configure_optimizers(self) -> Any:
            return optimizer

    module = Module()
    module.model = model
    devices = int(os.environ["WORLD_SIZE"])
    trainer = Trainer(accelerator="cpu", devices=devices, max_steps=STEPS, default_root_dir=directory, barebones=True)
    calls: Any = sys.modules["lightning.pytorch.trainer.call"]
    call, own = calls._call_callback_hooks, trainer.callbacks

    def in_turns(*args: Any, **kwargs: Any) -> None:
        """Calling a callback costs too. Every other step has none, and the difference counts."""
        trainer.callbacks, weight = ([], -2) if len(METER.marks) % 2 else (own, 2)
        began = time.perf_counter()
        call(*args, **kwargs)
        METER.seconds += weight * (time.perf_counter() - began)

    calls._call_callback_hooks = in_turns
    own[-1].berth_between_batches = METER.around(own[-1].berth_between_batches)
    # This goes by the clock: it is as frequent as with the callback in every step, and must not count twice.
    reporter.Reporter._say = METER.around(reporter.Reporter._say, -1)
    trainer.fit(module, batches)


def main(directory: str) -> None:
    os.environ.update(BERTH_SOCKET=f"{directory}/task.sock", BERTH_TASK_DIR=directory, BERTH_CHECKPOINT_WATCH="none", BERTH_PROGRESS="auto")
    listen(os.environ["BERTH_SOCKET"])
    sys.path.insert(0, str(Path(__file__).absolute().parents[1]))
    import berth_hooks
    from berth_hooks import reporter
    from berth_hooks.trainers import accelerate as loops
    from berth_hooks.trainers import position

    reporter.Reporter.stepped = METER.around(reporter.Reporter.stepped)
    position.Position.take = METER.around(position.Position.take)
    loops._AccelerateLoop._stepped = METER.around(loops._AccelerateLoop._stepped)
    berth_hooks.install()
    for train in (accelerate, pytorch, transformers, lightning):
        loops.reporter._optimizer = None
        train(directory)
        METER.tell(train.__name__)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        main(scratch)

"""DeepSpeed's ZeRO-2 under one tag, so that each save overwrites the last. It pauses before the optimizers."""

import os
import time

import deepspeed
import regression
import slow_disk
import torch

SETTINGS = {
    "train_micro_batch_size_per_gpu": 4,
    "optimizer": {"type": "Adam", "params": {"lr": 0.01, "torch_adam": True}},
    "zero_optimization": {"stage": 2},
}

deepspeed.init_distributed("gloo")
model = regression.model()
engine, _, _, _ = deepspeed.initialize(model=model, model_parameters=model.parameters(), config=SETTINGS)
regression.pause_before_saving("optim_states", lambda: engine.global_steps)
if os.path.exists("out/latest"):
    engine.load_checkpoint("out")
slow_disk.report_start(engine.global_steps)
while engine.global_steps < slow_disk.STEPS:
    engine.backward(regression.loss(engine, regression.sample(2 * engine.global_steps + torch.distributed.get_rank())))
    engine.step()
    if engine.global_steps % slow_disk.SAVE_STEPS == 0:
        engine.save_checkpoint("out", tag="last")
        time.sleep(3)
regression.report(model)

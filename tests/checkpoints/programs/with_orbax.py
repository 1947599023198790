"""JAX with Orbax's manager, which saves in the background. It pauses before the commit."""

import os
import re
import sys

import jax
import numpy as np
import orbax.checkpoint as ocp
import slow_disk


def pause_before_commit(event: str, args: tuple[object, ...]) -> None:
    if event == "os.rename" and (step := re.search(r"/out/(\d+)$", str(args[1]))):
        slow_disk.pause_in_save(int(step[1]))


sys.addaudithook(pause_before_commit)
gradient = jax.jit(jax.grad(lambda weights, inputs: ((inputs @ weights - inputs.sum(-1)) ** 2).mean()))
manager = ocp.CheckpointManager(os.path.abspath("out"), options=ocp.CheckpointManagerOptions(max_to_keep=2))
state, step = {"weights": np.zeros(8, np.float32), "momentum": np.zeros(8, np.float32)}, manager.latest_step() or 0
if step:
    state = manager.restore(step, args=ocp.args.StandardRestore(state))
slow_disk.report_start(step)
while step < slow_disk.STEPS:
    step += 1
    inputs = np.random.default_rng(step).normal(size=(4, 8)).astype(np.float32)
    momentum = 0.9 * state["momentum"] + np.asarray(gradient(state["weights"], inputs))
    state = {"weights": state["weights"] - 0.01 * momentum, "momentum": momentum}
    slow_disk.compute()
    if step % slow_disk.SAVE_STEPS == 0:
        manager.save(step, args=ocp.args.StandardSave(state))
manager.close()
slow_disk.report_weights([state["weights"].tobytes()])

"""FSDP with `torch.distributed.checkpoint`, followed by a file of the script's own. With `async`, the shards come last."""

import os
import sys
from pathlib import Path

import regression
import slow_disk
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.fsdp import fully_shard


class SlowWriter(dcp.FileSystemWriter):
    def prepare_local_plan(self, plan: object) -> object:
        slow_disk.pause_in_save(int(Path(self.path).name.removeprefix("step-")))
        return super().prepare_local_plan(plan)


dist.init_process_group("gloo")
rank, saving, pending, step = dist.get_rank(), dist.new_group(backend="gloo"), None, 0
model = fully_shard(regression.model(), mesh=dist.init_device_mesh("cpu", (dist.get_world_size(),)))
optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
if saves := sorted(Path("out").glob("step-*"), key=lambda path: int(path.name.removeprefix("step-"))):
    state = dict(zip(("model", "optimizer"), get_state_dict(model, optimizer)))
    dcp.load(state, checkpoint_id=saves[-1])
    set_state_dict(model, optimizer, model_state_dict=state["model"], optim_state_dict=state["optimizer"])
    step = torch.load(saves[-1] / "position.pt")
slow_disk.report_start(step)
while step < slow_disk.STEPS:
    step += 1
    regression.loss(model, regression.sample(2 * step + rank)).backward()
    optimizer.step()
    optimizer.zero_grad()
    if step % slow_disk.SAVE_STEPS == 0:
        state, directory = dict(zip(("model", "optimizer"), get_state_dict(model, optimizer))), f"out/step-{step}"
        if "async" in sys.argv:
            if pending is not None:
                pending.result()
            pending = dcp.async_save(state, storage_writer=SlowWriter(directory), process_group=saving)
            os.makedirs(directory, exist_ok=True)
        else:
            dcp.save(state, checkpoint_id=directory)
            slow_disk.pause_in_save(step)
        if rank == 0:
            torch.save(step, f"{directory}/position.pt")
if pending is not None:
    pending.result()
regression.report(model)
dist.destroy_process_group()

"""A rank that says where it is, and ends as it is told: rank.py alone|gloo|mpi [OPTION=VALUE ...].

It writes files into the working directory, because launchers mix the lines that their ranks print.

fails=RANK:CODE  that rank exits with the code, and the others with 1 once they are asked to end
waits=1          until SIGTERM; then rank 1 fails, and the others save until the file `may-end` is there
"""

import json
import os
import signal
import socket
import sys
import time
from pathlib import Path

words = [word for word in sys.argv[1:] if not word.startswith("--")]
kind, told = words[0], dict(word.split("=") for word in words[1:])
heard = []
for number in (signal.SIGTERM, signal.SIGUSR1):
    signal.signal(number, lambda number, _: heard.append(signal.Signals(number).name))


def write(name, **facts):
    new = Path(f"{os.getpid()}.new")
    new.write_text(json.dumps(facts))
    new.rename(f"{name}.json")


def until(condition):
    while not condition():
        time.sleep(0.05)


if os.environ["BERTH_ATTEMPT"] != "1":
    write(f"attempt-{os.environ['BERTH_ATTEMPT']}")
    sys.exit()
if kind == "mpi":
    from mpi4py.MPI import COMM_WORLD as world

    rank, size = world.rank, world.allreduce(1)
elif kind == "gloo":
    import torch.distributed

    torch.distributed.init_process_group("gloo")
    ones = torch.ones(1)
    torch.distributed.all_reduce(ones)
    rank, size = torch.distributed.get_rank(), int(ones)
    torch.distributed.destroy_process_group()
else:
    rank, size = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
write(f"rank-{rank}", size=size, host=socket.gethostname(), cores=len(os.sched_getaffinity(0)), **os.environ)

if "fails" in told:
    which, code = map(int, told["fails"].split(":"))
    until(lambda: len(list(Path().glob("rank-*.json"))) == size if rank == which else heard)
    os._exit(code if rank == which else 1)
if "waits" in told:
    until(lambda: heard)
    write(f"warned-{rank}")
    until(lambda: "SIGTERM" in heard)
    write(f"asked-{rank}")
    if rank == 1 and kind != "mpi":
        os._exit(3)
    until(Path("may-end").exists)
    if kind == "mpi":
        world.barrier()
    write(f"saved-{rank}", heard=heard)

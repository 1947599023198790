"""All ranks of an MPI take part in one sum. With an argument, the last aborts with that code."""

import sys

from mpi4py import MPI

world = MPI.COMM_WORLD
total = world.allreduce(world.rank)
if sys.argv[1:] and world.rank == world.size - 1:
    world.Abort(int(sys.argv[1]))
world.barrier()
if world.rank == 0:
    print(f"{world.size} ranks, sum {total}")

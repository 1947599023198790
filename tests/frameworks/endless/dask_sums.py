"""Keeps all workers of a Dask cluster busy. A wrong sum ends the job."""

import time

from dask.distributed import Client, get_worker


def slow(number: int) -> tuple[int, str]:
    time.sleep(0.2)
    return number, get_worker().address


if __name__ == "__main__":
    client = Client()
    while True:
        numbers, workers = zip(*client.gather(client.map(slow, range(30), pure=False)))
        assert sum(numbers) == 435
        print(f"summed by {len(set(workers))} workers", flush=True)

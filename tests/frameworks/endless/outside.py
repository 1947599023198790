"""Uses a job's cluster from outside, through `berth forward`: outside.py dask|ray HOST:PORT."""

import subprocess
import sys
import urllib.request
from pathlib import Path

framework, address = sys.argv[1:]
if framework == "dask":
    from dask.distributed import Client

    with Client(f"tcp://{address}") as client:
        assert client.submit(pow, 6, 2).result() == 36
else:
    assert b"Ray Dashboard" in urllib.request.urlopen(f"http://{address}").read()
    program = "import ray; ray.init(); print(len(ray.nodes()), 'nodes are there')"
    submit = [Path(sys.executable).with_name("ray"), "job", "submit", "--address", f"http://{address}", "--"]
    told = subprocess.run([*submit, "python", "-c", program], check=True, stdout=subprocess.PIPE, text=True).stdout
    assert "2 nodes are there" in told, told

"""Keeps both nodes of a Ray cluster busy with trials. A trial that is lost for good ends the job."""

import time
from pathlib import Path

import ray
from ray import tune


def trial(_config: dict[str, float]) -> None:
    time.sleep(3)
    tune.report({"node": ray.get_runtime_context().get_node_id()})


while True:
    settings = tune.RunConfig(storage_path=str(Path("results").absolute()), failure_config=tune.FailureConfig(3), verbose=0)
    results = tune.Tuner(trial, param_space={"x": tune.grid_search([1, 2])}, run_config=settings).fit()
    assert not results.errors
    print(f"tried on {len({result.metrics['node'] for result in results})} nodes", flush=True)

"""Keeps all workers of a Spark cluster busy. A wrong sum ends the job."""

import os
import time

from pyspark.sql import SparkSession


def slow(number: int) -> tuple[int, str]:
    time.sleep(0.3)
    return number, os.getcwd()


context = SparkSession.builder.appName("sums").getOrCreate().sparkContext
context.setLogLevel("WARN")
while True:
    numbers, workers = zip(*context.parallelize(range(10), 10).map(slow).collect())
    assert sum(numbers) == 45
    print(f"summed by {len(set(workers))} workers", flush=True)

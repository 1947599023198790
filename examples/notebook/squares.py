"""Maps a function over 100 values on a cluster, as a notebook's cell would. One call raises.

It needs cloudpickle: pip install './sdk/python[executor]'
"""

import time

import berth


def square(number: int) -> int:
    if number == 13:
        raise ValueError("13 is unlucky")
    return number * number


began = time.monotonic()
with berth.Executor(gpus=1) as executor:
    answers = list(executor.map(square, range(100), return_exceptions=True))
results = [answer for answer in answers if not isinstance(answer, Exception)]
print(f"{len(results)} results, which add up to {sum(results)}")
print(f"{answers[13]!r}, after {time.monotonic() - began:.2f} s in all")

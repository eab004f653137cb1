"""Celery in the race: on Redis, or with the lines of the manual. contenders.py explains the variables."""

import multiprocessing
import os
import re
import sys
from pathlib import Path
from typing import Any

from celery import Celery

ADDRESS = os.environ["ADDRESS"]
JOBS = int(os.environ["JOBS"])
STEP = int(os.environ["STEP"])
GUIDE = Path(__file__).parents[2] / "node/docs/guides/sqs.md"

#: The jobs that the worker's processes have done, and the sum of their numbers.
counts = multiprocessing.Array("q", 2)


def from_the_manual() -> Celery:
    blocks = re.findall(r"^```python\n(.*?)^```", GUIDE.read_text(), re.MULTILINE | re.DOTALL)
    [lines] = [block for block in blocks if "Celery" in block]

    names: dict[str, Any] = {}
    exec(lines.replace("127.0.0.1:7422", ADDRESS), names)
    return names["app"]


app = from_the_manual() if "AWS_ENDPOINT_URL" in os.environ else Celery("tasks", broker=f"redis://{ADDRESS}")
app.conf.task_default_queue = os.environ["QUEUE"]


@app.task(name="job")
def job(number: int) -> None:
    with counts.get_lock():
        counts[0] += 1
        counts[1] += number
        if counts[0] >= JOBS:
            os.write(1, b"done %d\n" % counts[1])
        elif counts[0] % STEP == 0:
            os.write(1, b"step\n")


if __name__ == "__main__":
    print("ready", flush=True)
    if sys.argv[1] == "work":
        app.worker_main(["--quiet", "worker"])
    else:
        for number in range(JOBS):
            job.delay(number)

"""The worker's module. `configured` holds the manual's lines, and the test writes it."""

import itertools
import os
import time

from celery import Task
from configured import app

# A task is leased while it runs, so that moves have leases to carry. Nothing here may change the worker's speed.
app.conf.task_acks_late = True
ATTEMPTS = os.open("attempts", os.O_WRONLY | os.O_APPEND)
BEGUN = itertools.count(1)


@app.task(bind=True, name="job")
def job(task: Task, number: int, failures: int) -> None:
    # The size of this file says how many attempts the test allows. The worker ends with the test.
    attempt = next(BEGUN)
    while attempt > os.path.getsize("allowed"):
        time.sleep(0.02)
    os.write(ATTEMPTS, f"{number} {task.request.retries}\n".encode())
    if task.request.retries < failures:
        raise task.retry(countdown=task.request.retries)

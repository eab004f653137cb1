"""The worker's module. `configured` holds the manual's lines, and the test writes it."""

import os

from celery import Task
from configured import app

# A task is leased while it runs. The rest keeps one process busy.
app.conf.task_acks_late = True
app.conf.worker_prefetch_multiplier = 100
app.conf.broker_transport_options = {"polling_interval": 0.05}
ATTEMPTS = os.open("attempts", os.O_WRONLY | os.O_APPEND)


@app.task(bind=True, name="job")
def job(task: Task, number: int, failures: int) -> None:
    os.write(ATTEMPTS, f"{number} {task.request.retries}\n".encode())
    if task.request.retries < failures:
        raise task.retry(countdown=task.request.retries)

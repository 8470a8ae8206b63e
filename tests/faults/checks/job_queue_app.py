"""The application of `job_queues`: one job that notes its number in a file, for Celery or Dramatiq.

Workers import this module. Run as a program, it sends the jobs, and repeats each until it is accepted.
JOB_QUEUE has the fields of `Setup` as JSON.
"""

import json
import os
import time
from contextlib import suppress

import redis

from tests.faults.checks.job_queues import MASTER, REDELIVERY_SECONDS, Setup

setup = Setup(**json.loads(os.environ["JOB_QUEUE"]))
done = os.open(setup.done, os.O_WRONLY | os.O_APPEND)


def note(number: int) -> None:
    os.write(done, b"%d\n" % number)


if setup.library == "celery":
    from celery import Celery
    from kombu.exceptions import OperationalError as NotSent

    app = Celery(broker=setup.url or ";".join(f"sentinel://127.0.0.1:{port}" for port in setup.sentinels))
    app.conf.task_acks_late = True
    app.conf.broker_transport_options = {
        "master_name": MASTER,
        "visibility_timeout": REDELIVERY_SECONDS,
        "unacked_mutex_expire": REDELIVERY_SECONDS,
        "unacked_restore_interval": 1,
        "unacked_restore_throttle": 1,
    }
    send = app.task(note, name="note").delay
else:
    import dramatiq
    from dramatiq.brokers.redis import RedisBroker

    NotSent = redis.RedisError
    sentinels = redis.Sentinel([("127.0.0.1", port) for port in setup.sentinels])
    broker = RedisBroker(
        client=redis.from_url(setup.url) if setup.url else sentinels.master_for(MASTER),
        heartbeat_timeout=REDELIVERY_SECONDS * 1_000,
        maintenance_chance=100_000,
    )
    dramatiq.set_broker(broker)
    send = dramatiq.actor(note).send


def send_until_accepted(number: int) -> None:
    while True:
        with suppress(NotSent, redis.RedisError):
            send(number)
            return
        time.sleep(0.1)


if __name__ == "__main__":
    began = time.monotonic()
    for number in range(setup.jobs):
        time.sleep(max(0, began + number / setup.rate - time.monotonic()))
        send_until_accepted(number)

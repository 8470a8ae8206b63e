"""The site's Celery application, with its queues in database 15 of the Redis port."""

import os
import ssl
from pathlib import Path

from celery import Celery

HOST = os.environ["CACHE_HOST"]
SECRET = Path(os.environ["CLIENT_SECRET"])
REDIS_TLS = {
    "ssl_ca_certs": str(SECRET / "ca.crt"),
    "ssl_certfile": str(SECRET / "tls.crt"),
    "ssl_keyfile": str(SECRET / "tls.key"),
    "ssl_cert_reqs": ssl.CERT_REQUIRED,
}

app = Celery(broker=f"rediss://{HOST}:6379/15", broker_use_ssl=REDIS_TLS, task_acks_late=True)


@app.task
def ship(order):
    with open("shipped.txt", "a") as shipped:
        print(order, file=shipped)

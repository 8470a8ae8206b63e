"""Starts a node and server.py, and calls the service with grpcurl. `make demo-grpc` runs it."""

import os
import re
import shlex
import shutil
import subprocess
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory

import cacheservice
from cacheservice.testing import ProcessCluster

HERE = Path(__file__).parent
GET = "GetProduct", '{"id": "42"}'
UPDATE = "UpdateProduct", '{"product": {"id": "42", "name": "Kettle"}}'


def call(title, address, method, request, times=1):
    command = ["grpcurl", "-v", "-plaintext", "-d", request, address, f"shop.Catalog/{method}"]
    print(f"\n{title}\n$ {shlex.join(command)}", flush=True)
    began = time.monotonic()
    calls = [subprocess.Popen(command, stdout=subprocess.PIPE, text=True) for _ in range(times)]
    outputs = [each.communicate()[0] for each in calls]
    lines = ["  ".join(re.findall(r'cache-status: .*|"name": .*', output)) for output in outputs]
    for line in sorted(set(lines)):
        print(f"  {line}" + (f"  ({lines.count(line)} of {times} calls)" if times > 1 else ""))
    print(f"  {time.monotonic() - began:.2f} s")
    if any(each.returncode for each in calls):
        sys.exit("a call has failed")


if not shutil.which("grpcurl"):
    sys.exit("this example needs grpcurl: see https://github.com/fullstorydev/grpcurl#installation")
with TemporaryDirectory() as stubs, ProcessCluster(1) as cache:
    includes = [f"-I{HERE}", f"-I{Path(cacheservice.__file__).parents[1]}"]
    outputs = [f"--python_out={stubs}", f"--grpc_python_out={stubs}"]
    subprocess.run(
        [sys.executable, "-m", "grpc_tools.protoc", *includes, *outputs, "catalog.proto"], check=True
    )
    command = [sys.executable, HERE / "server.py", *cache.addresses]
    with subprocess.Popen(command, stdout=subprocess.PIPE, env=os.environ | {"PYTHONPATH": stubs}) as server:
        try:
            address = f"127.0.0.1:{int(server.stdout.readline())}"
            call("Ten calls at once cause one query.", address, *GET, times=10)
            call("The next call is a hit.", address, *GET)
            call("A change of the row removes the cached response.", address, *UPDATE)
            call("So the next call gets the new row.", address, *GET)
        finally:
            server.terminate()

"""How a process ends that is told to again and again."""

import signal
import subprocess
import sys

import pytest

PROGRAM = """
import asyncio, os, signal, sys
import uvloop
from cacheservice.server.process.stop_signals import on_stop_signal

change = signal.signal
stopping = False

def change_and_be_told_again(number, handler):
    before = change(number, handler)
    if stopping and number == signal.SIGTERM:
        os.kill(os.getpid(), number)
    return before

async def main():
    global stopping
    stopped = asyncio.Event()
    stops = []
    on_stop_signal(lambda: (stops.append(1), stopped.set()))
    stopping = True
    signal.signal = change_and_be_told_again
    print("ready", flush=True)
    await stopped.wait()
    for _ in range(5_000):
        os.kill(os.getpid(), signal.SIGINT)
    await asyncio.sleep(0)
    assert stops == [1]

{runner}.run(main())
for number in (signal.SIGTERM, signal.SIGINT):
    os.kill(os.getpid(), number)
print("ended")
"""


@pytest.mark.slow
@pytest.mark.parametrize("runner", ["asyncio", "uvloop"])
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_repeated_signal_does_not_disturb_the_shutdown(runner: str, number: signal.Signals) -> None:
    command = [sys.executable, "-c", PROGRAM.replace("{runner}", runner)]
    process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    assert process.stdout is not None
    assert process.stdout.readline() == "ready\n"
    process.send_signal(number)
    assert process.communicate(timeout=30) == ("ended\n", "")
    assert process.returncode == 0


@pytest.mark.slow
def test_a_child_that_is_started_after_the_signal_can_be_stopped() -> None:
    program = """
import asyncio, os, signal, subprocess
from cacheservice.server.process.stop_signals import on_stop_signal

async def main():
    stopped = asyncio.Event()
    on_stop_signal(stopped.set)
    os.kill(os.getpid(), signal.SIGTERM)
    await stopped.wait()
    print(subprocess.call(["sh", "-c", "kill $$"]))

asyncio.run(main())
"""
    assert int(subprocess.check_output([sys.executable, "-c", program], timeout=60)) == -signal.SIGTERM


@pytest.mark.slow
def test_a_signal_that_was_on_its_way_is_ignored_in_silence() -> None:
    # The C handler is called, as if another thread had entered it just before the change.
    program = """
import ctypes, os, signal
from cacheservice.server.process.stop_signals import ignore_stop_signals

signal.signal(signal.SIGTERM, lambda *_: None)
ctypes.pythonapi.PyOS_getsig.restype = ctypes.c_void_p
handler = ctypes.PYFUNCTYPE(None, ctypes.c_int)(ctypes.pythonapi.PyOS_getsig(signal.SIGTERM))
ignore_stop_signals()
handler(signal.SIGTERM)
os.kill(os.getpid(), signal.SIGTERM)

class Broken:
    def __del__(self):
        raise ValueError("others are still reported")

Broken()
"""
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60)
    assert ended.returncode == 0
    assert ended.stderr.count("Traceback") == 1
    assert "others are still reported" in ended.stderr

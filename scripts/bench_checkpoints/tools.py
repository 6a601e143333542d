"""Commands, clocks and messages."""

import os
import subprocess
import sys
import time

MB = 1_000_000
BLOCK_BYTES = 1 << 20


class Failure(Exception):
    """An error that aborts the benchmark."""


def log(message):
    print(message, file=sys.stderr, flush=True)


def run(*command, **options):
    """Runs a command and returns its output."""
    words = [str(word) for word in command]
    try:
        ran = subprocess.run(words, capture_output=True, text=True, **options)
    except FileNotFoundError:
        raise Failure(f"{words[0]} is not installed") from None
    if ran.returncode != 0:
        raise Failure(f"`{' '.join(words)}` failed: {ran.stderr.strip()[-2000:]}")
    return ran.stdout.strip()


def elapsed_ns(action):
    began = time.monotonic_ns()
    action()
    return time.monotonic_ns() - began


def cpu_ms(stat):
    """Returns the processor time in a /proc/PID/stat, including that of children that have ended."""
    ticks = stat.read_text().rpartition(") ")[2].split()[11:15]
    return 1000 * sum(map(int, ticks)) // os.sysconf("SC_CLK_TCK")

"""Follows docs/CONSORTIUM.md in network namespaces, kills the ServerApp's host, and times rounds over UDP and TCP.

Usage, as root: trial.py NEW_FOLDER. Needs checkpoint-store, ip, tc, nft, tinyproxy and a python3 with flwr on PATH.
"""

import fcntl
import os
import re
import select
import shutil
import statistics
import struct
import subprocess
import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from pathlib import Path

HERE = Path(__file__).absolute().parent
HOSTS = ["host1", "host2", "host3"]
ROUND_TRIP_S = 0.040
TIMEOUT_S = 300
# The model of Dautov and Husom, and that of README.md.
MODEL_BYTES = [248_000, 4_000_000]
PROXY_CONFIG = "Port 3128\nConnectPort 443\nBasicAuth fl secret\nTimeout 600\n"

# From linux/if_tun.h.
TUNSETIFF = 0x400454CA
IFF_TUN = 0x0001
IFF_NO_PI = 0x1000


def open_tun(name: str) -> int:
    device = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TUN | IFF_NO_PI))
    return device


def delay_packets(other_end: dict[int, int]) -> None:
    """Carry each packet to the other end of its link, half a round trip later. Not every kernel has netem."""
    travelling = deque()
    while True:
        wait_s = max(0, travelling[0][0] - time.monotonic()) if travelling else None
        readable, _, _ = select.select(other_end, [], [], wait_s)
        for device in readable:
            travelling.append((time.monotonic() + ROUND_TRIP_S / 2, other_end[device], os.read(device, 2000)))
        while travelling and travelling[0][0] <= time.monotonic():
            _, device, packet = travelling.popleft()
            os.write(device, packet)


def build_network() -> None:
    links = {open_tun(f"site{n}"): open_tun(f"wan{n}") for n in (1, 2)}
    subprocess.run(["bash", HERE / "network.sh"], check=True)
    other_end = links | {wan: site for site, wan in links.items()}
    threading.Thread(target=delay_packets, args=[other_end], daemon=True).start()

    for machine in [*HOSTS, "clinic", "hospital", "router2"]:
        Path(machine).mkdir()
    Path("router2/proxy.conf").write_text(PROXY_CONFIG)
    start("router2", "tinyproxy -d -c proxy.conf")


def run(machine: str, command: str) -> str:
    shell = ["ip", "netns", "exec", machine, "sh", "-c", command]
    return subprocess.check_output(shell, cwd=machine, text=True, timeout=TIMEOUT_S)


def start(machine: str, command: str) -> subprocess.Popen:
    shell = ["ip", "netns", "exec", machine, "sh", "-c", f"exec env {command} >> log 2>&1"]
    Path(machine, "log").touch()
    return subprocess.Popen(shell, cwd=machine)


def log_of(machine: str) -> str:
    return Path(machine, "log").read_text()


def wait_until(holds: Callable[[], object], what: str) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while not holds():
        assert time.monotonic() < deadline, f"waited in vain for {what}; see the logs in {Path.cwd()}"
        time.sleep(0.2)


def follow_page() -> dict[str, subprocess.Popen]:
    """Run the commands of the page, and return each machine's daemon."""
    page = (HERE / "../../docs/CONSORTIUM.md").read_text().replace("\\\n", "")
    daemons = {}
    for machine, shown in re.findall(r"^(\w+)\$ (.*)", page, re.MULTILINE):
        print(f"{machine}$ {shown}")
        command = re.sub(r"scp (.*) (\w+):", r"cp \1 ../\2", shown.removeprefix("sudo "))
        if not command.endswith("&"):
            print(run(machine, command), end="")
            continue

        daemons[machine] = start(machine, command.removesuffix("&"))
        if machine not in HOSTS:
            time_join(machine, len(daemons) - len(HOSTS))
    return daemons


def time_join(site: str, online: int) -> None:
    begun = time.monotonic()
    wait_until(lambda: run("host1", "checkpoint-store trainer list").count("online") == online, site)
    print(f"RESULT {site} is online {time.monotonic() - begun:.1f} s after its start")


def fail_over(daemons: dict[str, subprocess.Popen]) -> str:
    """Cut the power of the ServerApp's host during the job, and return a survivor."""
    wait_until(lambda: any("ROUND 3/" in log_of(host) for host in HOSTS), "round 3")
    server = next(host for host in HOSTS if "ROUND 3/" in log_of(host))
    run(server, "ip link set eth0 down")
    daemons[server].kill()
    assert "mean weight" not in log_of(server)

    survivor = next(host for host in HOSTS if host != server)
    assert "mean weight 12.0" in run(survivor, "checkpoint-store logs --job my-app --follow")
    assert "over TCP" in log_of("hospital")
    assert "over TCP" not in log_of("clinic")
    wait_until(lambda: "443 through 192.168.2.1:3128" in log_of("hospital"), "the cause in the log")
    assert "secret" not in log_of("hospital")
    print(f"RESULT both sites have trained in every round, although {server} was lost")
    return survivor


def compare_rounds(host: str, size: int) -> None:
    output = run(host, f"checkpoint-store submit ../host1/my_app --run-config timed-bytes={size} --follow")
    samples = [re.findall(rf"trainer {number} took (\d+) ns", output) for number in (1, 2)]
    udp_ms, tcp_ms = (statistics.median(map(int, times_ns)) / 1e6 for times_ns in samples)
    print(
        f"RESULT a round of {size} B: {udp_ms:.0f} ms over UDP, {tcp_ms:.0f} ms over TCP ({tcp_ms / udp_ms:.2f} times)"
    )


def main() -> None:
    if os.getpid() != 1:
        namespaces = ["--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
        environment = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
        os.execvpe("unshare", ["unshare", *namespaces, sys.executable, "-u", *sys.argv], environment)

    Path(sys.argv[1]).mkdir()
    os.chdir(sys.argv[1])
    build_network()
    shutil.copytree(HERE / "app", "host1/my_app")
    # `submit` leaves out what git ignores, such as all of target/.
    run("host1", "git init --quiet my_app")

    survivor = fail_over(follow_page())
    for size in MODEL_BYTES:
        compare_rounds(survivor, size)


if __name__ == "__main__":
    main()

"""Prints the results beside their targets."""

import statistics
import textwrap

from .tools import MB

MEMORY_TARGET_BYTES = 150 * MB
# By case: the most bytes written per host and sent per replica, as multiples of the checkpoint's size.
PUT_TARGETS = {"new": (1.1, None), "changed": (0.03, 0.03), "scattered": (None, None)}
# By size in bytes: the least speed-up of the case `new` over the default baseline.
SPEED_UP_TARGETS = {248_000: 1, 4 * MB: 1.5, 45 * MB: 1.25}
# The least percentage saved, by the last word of a pair's folder.
WIRE_TARGETS = {"frozen": 99.7, "lora": 99.7, "fedavg": 90, "fp32": 28, "bf16": 57}
# How many percentage points a folder may save less than the same weights in one safetensors file.
LAYOUT_TARGET_POINTS = 5
# Orbax compresses its files itself, so the target is the most bytes of UDP payload, as a multiple of the checkpoint's
# size.
INCOMPRESSIBLE_TARGET = 1.03
# Ethernet, IPv4 and UDP. They alone add 3 % to a full packet.
PACKET_HEADER_BYTES = 42
SMALL_PUT_TARGET_BYTES = 100_000
# By the setting of compression: the most processor time, as a multiple of that of plain tools.
CPU_TARGETS = {"off": 1.5, "on": 2.5}


def seconds(ns):
    return f"{ns / 1e9:.2f} s" if ns >= 1e9 else f"{ns / 1e6:.1f} ms"


def megabytes(count):
    return f"{count / MB:,.1f} MB"


def at_most(value, limit, show):
    return ("", "") if limit is None else (f"<= {show(limit)}", "ok" if value <= limit else "MISS")


def at_least(value, limit, show):
    return ("", "") if limit is None else (f">= {show(limit)}", "ok" if value >= limit else "MISS")


def row(label, first="", second="", third="", target="", verdict=""):
    return f"{label:<28.28}{first:>11}{second:>11}{third:>10}{target:>15} {verdict}".rstrip()


def sent_per_replica(sample):
    """All traffic, acknowledgements and heartbeats included, divided among the hosts that receive a copy."""
    return sum(sample["sent_bytes"]) / (len(sample["sent_bytes"]) - 1)


def payload_per_replica(sample):
    """Like `sent_per_replica`, without the headers below QUIC."""
    return sent_per_replica(sample) - PACKET_HEADER_BYTES * sum(sample["sent_packets"]) / (
        len(sample["sent_packets"]) - 1
    )


def put_rows(case, result):
    def both(summary, value):
        return [summary(value(sample) for sample in result[side]) for side in ("baseline", "program")]

    def compared(label, values, show, target=()):
        old, new = values
        return row(label, show(old), show(new), f"{old / new:.2f} x" if new else "-", *target)

    def of_size(multiple):
        return f"{multiple:.3f} S"

    size = result["bytes"]
    (most_written, most_sent) = PUT_TARGETS[case]
    speed_up = SPEED_UP_TARGETS.get(size) if case == "new" else None
    times = both(list, lambda sample: sample["elapsed_ns"])
    medians = [statistics.median(side) for side in times]
    memory = both(max, lambda sample: max(sample["peak_rss_bytes"]))
    written = both(statistics.median, lambda sample: max(sample["written_bytes"]) / size)
    sent = both(statistics.median, lambda sample: sent_per_replica(sample) / size)
    yield row(f"{case}, S = {megabytes(size)}", "baseline", "program", "gain", "target")
    yield compared(
        f"  put, median of {len(times[0])}",
        medians,
        seconds,
        at_least(medians[0] / medians[1], speed_up, "{} x".format),
    )
    yield row("    fastest", *(seconds(min(side)) for side in times))
    yield row("    slowest", *(seconds(max(side)) for side in times))
    if any(repeated := both(sum, lambda sample: sample["attempts"] - 1)):
        yield row("    failed attempts", *repeated)
    yield compared("  peak RSS, worst host", memory, megabytes, at_most(memory[1], MEMORY_TARGET_BYTES, megabytes))
    yield compared("  written, worst host", written, of_size, at_most(written[1], most_written, of_size))
    yield compared("  sent per replica", sent, of_size, at_most(sent[1], most_sent, of_size))


def large_rows(result):
    def limited(label, value, limit, time_cell=""):
        return row(label, time_cell, megabytes(value), "", *at_most(value, limit, megabytes))

    steps = {
        "put": "put",
        "put_degraded": "put, one host down",
        "put_changed": "put, 1 % changed",
        "get": "get and verify",
        "catch_up": "catch-up",
        "refill": "refill",
    }
    yield row(f"large, S = {megabytes(result['bytes'])}", "time", "peak RSS", "", "target")
    for step, label in steps.items():
        if not (sample := result.get(step)):
            continue
        yield limited(f"  {label}", max(sample["peak_rss_bytes"]), MEMORY_TARGET_BYTES, seconds(sample["elapsed_ns"]))
        if "get" in sample and sample["received_bytes"] < result["bytes"]:
            yield row("    incomplete, received", "", megabytes(sample["received_bytes"]), "", "", "MISS")
    if disk := result.get("disk"):
        yield row("", "time", "bytes")
        yield limited(
            "  disk use, after waiting", max(disk["disk_bytes"]), disk["limit_bytes"], seconds(disk["waited_ns"])
        )
    if restart := result.get("restart"):
        yield row("  restart, read until ready", seconds(restart["elapsed_ns"]), megabytes(restart["read_bytes"]))


def wire_rows(result):
    link = f"{result['bits_per_s'] // MB} Mbit/s" if result["bits_per_s"] else "compression on"
    yield row(f"wire, saved, {link}", "rsync -z", "baseline", "program", "target")

    def saved(pair, side):
        return 100 * (
            1 - (pair["rsync_bytes"] if side == "rsync_bytes" else sent_per_replica(pair[side])) / pair["bytes"]
        )

    for name, pair in result["pairs"].items():
        case, layout = name.rsplit(".", 1)
        least = WIRE_TARGETS.get(case.rpartition("-")[2])
        if layout == "orbax":
            least = None
        elif layout != "safetensors" and (fixed := result["pairs"].get(f"{case}.safetensors")):
            least = max(least or 0, saved(fixed, "program") - LAYOUT_TARGET_POINTS)
        cells = [
            f"{saved(pair, side):.2f} %" if side in pair else "" for side in ("rsync_bytes", "baseline", "program")
        ]
        yield row(f" {name}", *cells, *at_least(saved(pair, "program"), least, "{:.1f} %".format))
        if layout == "orbax":
            costs = {
                side: payload_per_replica(pair[side]) / pair["bytes"]
                for side in ("baseline", "program")
                if side in pair
            }
            costs["rsync"] = pair["rsync_bytes"] / pair["bytes"]
            cells = [f"{costs[side]:.3f} S" if side in costs else "" for side in ("rsync", "baseline", "program")]
            yield row(
                "   sent, without headers", *cells, *at_most(costs["program"], INCOMPRESSIBLE_TARGET, "{} S".format)
            )


def cpu_rows(result):
    show = "{:.2f} x".format
    yield row("cpu, against plain tools", "baseline", "program", "", "target")
    for compression, sides in result["cpu"].items():
        ratios = {
            side: statistics.median(sum(sample["cpu_ms"]) / max(sample["plain_cpu_ms"], 1) for sample in samples)
            for side, samples in sides.items()
        }
        cells = [show(ratios[side]) if side in ratios else "" for side in ("baseline", "program")]
        yield row(
            f" compression {compression}", *cells, "", *at_most(ratios["program"], CPU_TARGETS[compression], show)
        )


def wear_rows(result):
    def kilobytes(count):
        return f"{count / 1000:,.0f} kB"

    def cells(sides, show):
        """The worst host of the baseline, and the leader and the worst follower of the program."""
        program = sides.get("program")
        return [
            show(max(sides["baseline"])) if "baseline" in sides else "",
            *(map(show, (program[0], max(program[1:]))) if program else ("", "")),
        ]

    yield row("wear, last+best+pinned", "baseline", "leader", "follower", "target")
    for name, sides in result["per_put"].items():
        target = at_most(max(sides["program"]), SMALL_PUT_TARGET_BYTES, kilobytes) if "program" in sides else ()
        yield row(f" {name}", *cells(sides, kilobytes), *target)
    yield row(" idle, per day", *cells(result["idle_per_s"], lambda per_s: megabytes(per_s * 86_400)))


def print_table(results):
    for case, result in results["cases"].items():
        rows = []
        if "pairs" in result:
            rows += wire_rows(result)
        elif "cpu" in result:
            rows += cpu_rows(result)
        elif "per_put" in result:
            rows += wear_rows(result)
        elif "bytes" in result:
            rows += large_rows(result) if case == "large" else put_rows(case, result)
        if "error" in result:
            rows += textwrap.wrap(f"{case} failed: {result['error']}", 80)
        print("", *rows, sep="\n")

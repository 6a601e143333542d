#!/usr/bin/env python3
"""Writes the generated examples in this folder. They contain none of the data of the measured files in
docs/NETWORKS.md, but are at least as hard: each generator asserts that, against figures taken from those files."""

import collections
import itertools
import json
import math
import random
from pathlib import Path

HERE = Path(__file__).parent
NODES = 10


def mesh(rng):
    """Radios along a street. Link quality falls with distance, and one pair of neighbours barely hear each other."""
    places = [(0.62 * node + 0.6 * (node > 4) + rng.uniform(-0.1, 0.1), rng.uniform(0, 0.3)) for node in range(NODES)]
    rng.shuffle(places)
    links = []
    for a, b in itertools.combinations(range(NODES), 2):
        distance = math.dist(places[a], places[b])
        if distance < 1.45:
            there, back = (round(min(1, 1.45 - 0.9 * distance + rng.uniform(-0.02, 0.02)), 2) for _ in "ab")
            links.append({"source": a + 1, "target": b + 1, "source_tq": there, "target_tq": back})
    # The expected transmissions (ETX) on the best path between two radios. In the Leipzig mesh they average 10.6
    # and reach 27.8.
    ids = range(1, NODES + 1)
    etx = {(a, b): math.inf for a in ids for b in ids}
    for link in links:
        a = link["source"]
        b = link["target"]
        etx[a, b] = etx[b, a] = 1 / (link["source_tq"] * link["target_tq"])
    for via, a, b in itertools.product(ids, repeat=3):
        etx[a, b] = min(etx[a, b], etx[a, via] + etx[via, b])
    paths = [etx[pair] for pair in itertools.combinations(ids, 2)]
    assert sum(paths) / len(paths) >= 10.6 and 27.8 <= max(paths) < math.inf, paths
    nodes = json.dumps([{"id": node + 1} for node in range(NODES)])
    return f'{{"nodes": {nodes},\n"links": [\n' + ",\n".join(map(json.dumps, links)) + "\n]}\n"


def chain(_rng):
    """Radios in a row. One link, between the eighth and the ninth, loses most frames."""
    links = [{"source": node, "target": node + 1} for node in range(1, NODES)]
    links[7] |= {"source_tq": 0.08, "target_tq": 0.05}
    return '{"links": [\n' + ",\n".join(f"  {json.dumps(link)}" for link in links) + "\n]}\n"


def regions(_rng):
    """A round trip in fibre takes 1 ms per 100 km. Routes are assumed 1.5 times as long as great circles."""
    cities = {
        "frankfurt": (50.1, 8.7), "london": (51.5, -0.1), "virginia": (39.0, -77.5), "oregon": (45.6, -121.2),
        "sao-paulo": (-23.6, -46.6), "mumbai": (19.1, 72.9), "singapore": (1.4, 103.8), "tokyo": (35.7, 139.7),
        "sydney": (-33.9, 151.2), "helsinki": (60.2, 24.9),
    }  # fmt: skip

    def round_trip_ms(a, b):
        (lat_a, lon_a), (lat_b, lon_b) = (map(math.radians, cities[city]) for city in (a, b))
        cosine = math.sin(lat_a) * math.sin(lat_b) + math.cos(lat_a) * math.cos(lat_b) * math.cos(lon_a - lon_b)
        return round(2 + 6371 * math.acos(min(1, cosine)) * 1.5 / 100)

    rows = ([f"[{a}]"] + ["{0}/{0}/{0}/0:{1}".format(round_trip_ms(a, b), b) for b in cities if b != a] for a in cities)
    return "\n".join(itertools.chain(*rows)) + "\n"


def cellular(rng, mbit_per_s, slowest_measured_mbit_per_s):
    """One minute from a moving vehicle: the rate drifts, and coverage is lost four times, for up to 6 s."""
    gaps = [(8_000, 9_200), (21_000, 22_500), (33_000, 34_100), (47_000, 53_000)]
    # The measured traces have up to four gaps a minute, which last up to 5.7 s and take up to 10.7 % of the time.
    gaps_ms = [end - start for start, end in gaps]
    assert len(gaps) >= 4 and max(gaps_ms) >= 5_745 and sum(gaps_ms) >= 0.107 * 60_000
    times = []
    level = 0.0
    credit = 0.0
    for ms in range(1, 60_001):
        if ms % 250 == 0:
            level = 0.9 * level + rng.gauss(0, 0.25)
        if not any(start <= ms < end for start, end in gaps):
            credit += mbit_per_s * math.exp(level) / 12
            times += [ms] * int(credit)
            credit %= 1
    assert len(times) * 12 / 60_000 <= slowest_measured_mbit_per_s, len(times)
    return "".join(f"{ms}\n" for ms in [*times, 60000])


def spot(rng):
    """Two hours of spot instances: about every three minutes one to three are reclaimed, and replaced within
    two minutes. From minute 12 the provider is short of machines: it takes six in eight minutes, one at a time,
    and has no replacements until minute 26."""
    names = (f"machine{number}" for number in itertools.count(1))
    events = [(0, "add", next(names)) for _ in range(NODES)]
    running = {name: 0 for _, _, name in events}

    def reclaim(at_s, count, replaced_from_s):
        ready = [name for name, since_s in running.items() if since_s < at_s]
        for name in rng.sample(ready, count):
            del running[name]
            successor = next(names)
            running[successor] = replaced_from_s + rng.randint(30, 120)
            events.extend([(at_s, "remove", name), (running[successor], "add", successor)])

    def reclaim_at_random(at_s, until_s):
        while (at_s := at_s + 30 + round(rng.expovariate(1 / 150))) < until_s:
            reclaim(at_s, rng.choice([1, 1, 2, 3]), at_s)

    reclaim_at_random(0, 600)
    for at_s in range(720, 1201, 96):
        reclaim(at_s, 1, 1560)
    reclaim_at_random(1680, 7200)
    events.sort(key=lambda event: event[0])
    # The measured trace loses 0.61 machines per machine and hour, up to a fifth of its fleet at once, and 54 % of it
    # within ten minutes.
    removals = collections.Counter(at_s for at_s, step, _ in events if step == "remove")
    fleet = list(itertools.accumulate(1 if step == "add" else -1 for _, step, _ in events))[NODES:]
    assert removals.total() / (2 * NODES) >= 0.61 and max(removals.values()) >= NODES / 5
    assert min(fleet) <= (1 - 0.54) * NODES
    return "".join(f"{at_s * 1000},{step},{name}\n" for at_s, step, name in events)


for file, make in {
    "mesh.json": mesh,
    "chain.json": chain,
    "regions.dat": regions,
    "cellular.up": lambda rng: cellular(rng, 0.78, 0.89),
    "cellular.down": lambda rng: cellular(rng, 0.51, 0.58),
    "spot.csv": spot,
}.items():
    (HERE / file).write_text(make(random.Random(1)))

#!/usr/bin/env python3
"""Writes the generated examples in this folder. They resemble the measured files in docs/NETWORKS.md, but contain
none of their data."""

import itertools
import json
import math
import random
from pathlib import Path

HERE = Path(__file__).parent
NODES = 10


def mesh(rng):
    """Radios along a street. Link quality falls with distance."""
    places = [(0.55 * node + rng.uniform(-0.2, 0.2), rng.uniform(0, 0.5)) for node in range(NODES)]
    rng.shuffle(places)
    links = []
    for a, b in itertools.combinations(range(NODES), 2):
        distance = math.dist(places[a], places[b])
        if distance < 1.25:
            there, back = (round(min(1, 1.25 - 0.55 * distance + rng.uniform(-0.05, 0.05)), 2) for _ in "ab")
            links.append({"source": a + 1, "target": b + 1, "source_tq": there, "target_tq": back})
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


def cellular(rng, mbit_per_s):
    """One minute from a moving vehicle: the rate drifts, and coverage is lost twice, for 1.2 and 2.5 s."""
    gaps = [(17_000, 18_200), (44_000, 46_500)]
    times, level, credit = [], 0.0, 0.0
    for ms in range(1, 60_001):
        if ms % 250 == 0:
            level = 0.9 * level + rng.gauss(0, 0.25)
        if not any(start <= ms < end for start, end in gaps):
            credit += mbit_per_s * math.exp(level) / 12
            times += [ms] * int(credit)
            credit %= 1
    return "".join(f"{ms}\n" for ms in times + [60_000])


def spot(rng):
    """Two hours of spot instances: about every three minutes one to three are reclaimed, and replaced within
    two minutes."""
    names = (f"machine{number}" for number in itertools.count(1))
    events = [(0, "add", next(names)) for _ in range(NODES)]
    running = {name: 0 for _, _, name in events}
    at_s = 0
    while (at_s := at_s + 30 + round(rng.expovariate(1 / 150))) < 7200:
        ready = [name for name, since_s in running.items() if since_s < at_s]
        for name in rng.sample(ready, rng.choice([1, 1, 2, 3])):
            del running[name]
            successor = next(names)
            running[successor] = at_s + rng.randint(30, 120)
            events += [(at_s, "remove", name), (running[successor], "add", successor)]
    return "".join(f"{at_s * 1000},{step},{name}\n" for at_s, step, name in sorted(events, key=lambda event: event[0]))


for file, make in {
    "mesh.json": mesh,
    "chain.json": chain,
    "regions.dat": regions,
    "cellular.up": lambda rng: cellular(rng, 1.5),
    "cellular.down": lambda rng: cellular(rng, 4),
    "spot.csv": spot,
}.items():
    (HERE / file).write_text(make(random.Random(1)))

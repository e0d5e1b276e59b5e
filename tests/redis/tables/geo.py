"""Geospatial indexes, with points within one town, across the map and at its edges."""

import random

from compare import Command, Table
from support.wire import Reply

POINT = "{longitude} {latitude}"
OUTPUT = " [ASC|DESC] [COUNT {count} [ANY]] "
DETAILS = "[WITHDIST|WITHHASH|WITHCOORD]..."
AREA = "(FROMMEMBER {member}|FROMLONLAT " + POINT + ") (BYRADIUS {size} {unit}|BYBOX {size} {size} {unit})"


def prelude(rng: random.Random) -> list[Command]:
    def point(at: int) -> str:
        if rng.random() < 0.5:
            return f"{rng.gauss(13.4, 0.2)} {rng.gauss(52.5, 0.2)} m{at}"
        return f"{rng.uniform(-180, 180)} {rng.uniform(-85, 85)} m{at}"

    return [f"GEOADD places {' '.join(map(point, range(rng.choice([4, 40, 500]))))}".encode().split()]


def normalize(command: Command, reply: Reply) -> Reply:
    """Redis 7 prints coordinates with 17 decimals, and kv prints the shortest exact form."""
    if reply.kind in "$," and b"." in reply.text[:-5]:
        return Reply(reply.kind, f"{float(reply.text):.14f}".encode())
    return Reply(reply.kind, reply.text, tuple(normalize(command, item) for item in reply.items))


def skips(command: Command) -> bool:
    """Which of several equidistant members COUNT selects depends on Redis's sort algorithm."""
    return command[0] != b"GEOADD" and b"COUNT" in command and b"places" not in command[1:3]


TABLE = Table(
    lines=[
        "GEOADD {added} [NX|XX|CH]... (" + POINT + " {member})...",
        "GEOADD {added} (" + POINT + " {member})...",
        "(GEOPOS|GEOHASH) {key} [{member}]...",
        "GEODIST {key} {member} {member} [{unit}]",
        "GEOSEARCH {key} " + AREA + OUTPUT + DETAILS,
        "GEOSEARCH {key} [FROMMEMBER m1|FROMLONLAT 1 2|BYRADIUS 1 km|BYBOX 1 1 km|ANY|STOREDIST]... ASC ASC WITHDIST",
        "GEOSEARCHSTORE (to|string) {key} " + AREA + OUTPUT + "[STOREDIST|STOREDIST|WITHDIST]",
        "(GEORADIUS|GEORADIUS_RO) {key} " + POINT + " {size} {unit}" + OUTPUT + DETAILS,
        "(GEORADIUSBYMEMBER|GEORADIUSBYMEMBER_RO) {key} {member} {size} {unit}" + OUTPUT + DETAILS,
        "(GEORADIUS|GEORADIUS_RO) {key} " + POINT + " {size} {unit}" + OUTPUT + "((STORE|STOREDIST) (to|list))...",
        "GEORADIUSBYMEMBER {key} {member} {size} {unit} (STORE|STOREDIST) to [WITHHASH]",
    ],
    words={
        "key": ["places"] * 8 + ["few", "few", "zset", "none", "hash"],
        "added": ["few"] * 5 + ["zset", "hash"],
        "member": ["m0", "m1", "m2", "m3"] * 3 + ["a", "m30", ""],
        "longitude": ["13.4", "13.361389", "0", "-122.27", "179.99", "-180", "180"] * 4 + ["180.1", "x", "inf"],
        "latitude": ["52.5", "52.41", "0", "-33.9", "70", "-82", "85.05112878"] * 4 + ["86", ""],
        "size": ["0", "1", "10", "25.5", "300", "2000", "9000", "50000"] * 4 + ["-1", "x", "inf"],
        "unit": ["km", "KM", "m", "mi", "ft"] * 5 + ["yd"],
    },
    normalize=normalize,
    skips=skips,
    prelude=prelude,
)

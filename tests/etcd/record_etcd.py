"""Records a real etcd's responses to the scenarios that the gate replays.

export ETCD_SERVER=PROGRAM ETCD_CTL=PROGRAM
KV_BINARIES=target/debug PYTHONPATH=tests/python python -B tests/etcd/record_etcd.py
"""

from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor

import auth_scenarios
import etcd_scenarios
import gateway_scenarios
import lock_scenarios
from etcd_session import Scenario, play
from ports import spare_ports
from quorum_scenario import WITHOUT_QUORUM, lose_quorum_on_etcd
from stores import real_etcd
from transcript import Recording, Transcript, save_recordings

# Scenarios mostly wait, so several run at a time, each on its own store.
CONCURRENT_SCENARIOS = 4
RECORDED = etcd_scenarios.RECORDED | gateway_scenarios.RECORDED | lock_scenarios.RECORDED
RECORDED_SECURE = auth_scenarios.RECORDED


def play_on_etcd(scenarios: Mapping[str, Scenario], secure: bool = False) -> dict[str, Transcript]:
    def play_one(scenario: Scenario) -> Transcript:
        with real_etcd(secure) as store:
            return play(scenario, store)

    spare_ports()  # Reserves the ports before the threads can race for them.
    with ThreadPoolExecutor(CONCURRENT_SCENARIOS) as pool:
        return dict(zip(scenarios, pool.map(play_one, scenarios.values()), strict=True))


def record(scenarios: Mapping[str, Scenario], secure: bool = False) -> dict[str, Recording]:
    return {name: transcript.recording() for name, transcript in play_on_etcd(scenarios, secure).items()}


if __name__ == "__main__":
    recordings = record(RECORDED) | record(RECORDED_SECURE, secure=True)
    save_recordings(recordings | {WITHOUT_QUORUM: lose_quorum_on_etcd().recording()})

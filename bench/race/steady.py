"""Which part of a run is timed, and how many jobs a run needs to have such a part."""

from typing import NamedTuple

#: A JIT compiles what is called often, so a warm-up counts jobs. BullMQ needs 5,000 to 10,000.
WARM_JOBS = 30_000
#: The fastest contenders would be through those jobs before the compiler has finished.
WARM_MIN_S = 1.0
#: The slowest would take minutes. If they are still gaining speed, `is_steady` shows it.
WARM_MAX_S = 4.0
#: The two halves of a steady part differ by at most this factor, which leaves room for noise.
DRIFT_MAX = 1.1


class Sample(NamedTuple):
    jobs: int
    wall_s: float
    client_s: float
    server_s: float


def rate(samples: list[Sample]) -> float:
    return (samples[-1].jobs - samples[0].jobs) / (samples[-1].wall_s - samples[0].wall_s)


def jobs_needed(jobs_per_s: float, timed_s: float) -> float:
    warm_s = min(max(WARM_JOBS / jobs_per_s, WARM_MIN_S), WARM_MAX_S)
    return jobs_per_s * (warm_s + timed_s)


def is_steady(samples: list[Sample]) -> bool:
    middle = len(samples) // 2
    rates = [rate(samples[: middle + 1]), rate(samples[middle:])]
    return max(rates) <= min(rates) * DRIFT_MAX


def timed_part(samples: list[Sample], timed_s: float) -> list[Sample]:
    """The longest steady end of a run after its warm-up, which may take up half of `timed_s` too.

    If no end is steady, it is the shortest, which is the warmest. A run that is too short has none.
    """
    part = []
    for at, sample in enumerate(samples[:-2]):
        age_s = sample.wall_s - samples[0].wall_s
        is_warm = age_s >= (WARM_MIN_S if sample.jobs >= WARM_JOBS else WARM_MAX_S)

        if is_warm and samples[-1].wall_s - sample.wall_s >= timed_s / 2:
            part = samples[at:]
            if is_steady(part):
                break
    return part

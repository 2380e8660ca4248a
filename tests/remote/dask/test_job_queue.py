"""Test the queue in which jobs prefer the hosts of some stores."""

from __future__ import annotations

import random

from bkctl.remote.dask.host_pool import JobQueue


def test_each_job_is_taken_once_and_oldest_first_as_in_a_plain_list():
    rng, queue, model = random.Random(1), JobQueue(), []
    for number in range(2000):
        if rng.random() < 0.55:
            near = rng.choices("abcd", k=rng.randrange(4))
            queue.add(number, near)
            model.append((number, near))
            continue
        address = rng.choice([*"abcde", None])
        expected = next((each for each in model if address is None or address in each[1]), None)
        found = queue.take_oldest() if address is None else queue.take_near(address)
        assert found == (expected and expected[0])
        if expected:
            model.remove(expected)
        assert len(queue) == len(model)

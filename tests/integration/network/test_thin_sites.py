"""A healthy majority sets the pace, although a lasting load exceeds the links of the other sites (R13)."""

from __future__ import annotations

import pytest

from tests.support.thin import Scene, draw, play

pytestmark = pytest.mark.trio


async def test_thin_site_delays_no_checkpoint_of_a_new_epoch(autojump_clock):
    figures = await play(Scene(mbit=2, kb=500, excess=2, load_s=32, event="new epoch", at_s=12, is_busy=True))
    assert figures.wait_s <= 2 and not figures.not_ready_s


async def test_near_site_that_overloads_its_own_links_delays_no_other_keys(autojump_clock):
    scene = Scene(loaded="thin", is_near=True, barrier="keyless", barrier_s=2, mbit=0.5, excess=2, load_s=30)
    assert (await play(scene)).wait_s <= 2


@pytest.mark.slow
async def test_site_that_overloads_its_own_links_delays_no_majority_that_only_reads(autojump_clock):
    scene = Scene(loaded="thin", writers=0, mbit=0.5, excess=1.2, kb=225, buffer_kb=4_096, barrier_s=3, load_s=50)
    assert (await play(scene)).wait_s <= 2


@pytest.mark.parametrize(
    "seed", [pytest.param(seed, marks=pytest.mark.slow if seed < 4 else pytest.mark.long) for seed in range(1, 61)]
)
async def test_majority_stays_prompt_and_ready_in_a_drawn_scene(autojump_clock, seed):
    figures = await play(scene := draw(seed))
    print(f"{scene}: {figures}")
    assert figures.wait_s <= 5 and not figures.not_ready_s

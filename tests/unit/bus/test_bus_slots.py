"""The slots of a segment, under random sizes and readers."""

import random
from itertools import pairwise

import pytest
from covey.bus.segments.slots import ALIGNMENT_BYTES, MAX_RECLAIM_ATTEMPTS, Slot, Slots
from support.seeds import random_seeds

CAPACITY = 100 * ALIGNMENT_BYTES


def take(slots: Slots, size: int, held: set[Slot]) -> Slot | None:
    slots.reclaim(lambda slot, serial: slot not in held)
    if slot := slots.take(size):
        assert slot not in held
        slots.retire(slot, 0)
        held.add(slot)
    return slot


@pytest.mark.parametrize("seed", random_seeds(5))
def test_a_held_slot_is_never_given_out_again_and_all_room_returns(seed: int) -> None:
    rng = random.Random(seed)
    slots = Slots(CAPACITY)
    held: set[Slot] = set()
    for _ in range(500):
        size = rng.randint(1, rng.choice((CAPACITY // 30, CAPACITY // 3)))
        if slot := take(slots, size, held):
            assert slot.start >= 0 and slot.start + size <= slot.end <= CAPACITY
        assert all(first.end <= second.start for first, second in pairwise(sorted(held)))
        held -= {slot for slot in sorted(held) if rng.random() < 0.05}
    assert any(take(slots, CAPACITY, set()) for _ in range(100 // MAX_RECLAIM_ATTEMPTS + 1))


def test_a_reader_that_keeps_up_needs_one_slot() -> None:
    slots = Slots(CAPACITY)
    assert {take(slots, 5000, set()).start for _ in range(50)} == {0}


def test_a_slot_is_kept_until_it_is_retired_and_one_that_was_never_sent_is_free_at_once() -> None:
    slots = Slots(CAPACITY)
    slot = slots.take(CAPACITY)
    slots.reclaim(lambda slot, serial: True)
    assert slots.take(1) is None
    slots.retire(slot, None)
    slots.reclaim(lambda slot, serial: False)
    assert slots.take(CAPACITY) == slot


def test_the_slots_of_a_stopped_reader_do_not_keep_others_from_being_reused() -> None:
    slots = Slots(CAPACITY)
    stuck: set[Slot] = set()
    for _ in range(80):
        take(slots, 1, stuck)
    assert all(take(slots, 1, set(stuck)) for _ in range(500))

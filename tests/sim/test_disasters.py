"""After a recovery or the rollback of a majority, one history is served, and no node drops what it has committed."""

import pytest

from raftreg.sim.disasters import DISASTERS, run_disaster


@pytest.mark.parametrize("name", DISASTERS)
def test_disaster_violates_nothing(name: str) -> None:
    # The rollback has by far the most variants.
    for seed in range(30 if name == "majority-rolled-back" else 4):
        assert run_disaster(name, seed=seed).failure is None, f"seed {seed}"

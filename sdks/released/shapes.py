"""What a program may rely on about a name, and which changes break it."""

from collections.abc import Iterator
from dataclasses import dataclass


@dataclass(frozen=True)
class Shape:
    type: str = ""
    """Must stay as it is."""
    offers: frozenset[str] = frozenset()
    """What a program may use, such as aliases or the values of a flag. It may grow."""
    demands: frozenset[str] = frozenset()
    """What a program must give or handle, such as required arguments. It may shrink."""
    is_open: bool = False
    """No program can depend on the demands being complete, so they may grow."""
    limits: tuple[int, int] | None = None
    """The least and the greatest value. The range may widen."""


# The keys begin with the kind of name, as in "metric quorate_published_total".
Names = dict[str, Shape]


def breaks(released: Names, current: Names) -> Iterator[str]:
    """Describes each change that breaks a program. The members of a name that is gone aren't listed."""
    gone = {name.split(" ", 1)[-1] for name in released.keys() - current.keys()}
    for name, old in sorted(released.items()):
        new = current.get(name)
        if new is None:
            path = name.split(" ", 1)[-1]
            if not any(path[:end] in gone for end, character in enumerate(path) if character in ".:( "):
                yield f"{name} is gone"
            continue
        if new.type != old.type:
            yield f"{name} has changed from `{old.type}` to `{new.type}`"
            continue
        yield from (f"{name} has lost {it}" for it in sorted(old.offers - new.offers))
        if not old.is_open:
            yield from (f"{name} has gained {it}" for it in sorted(new.demands - old.demands))
        if old.limits and new.limits and (new.limits[0] > old.limits[0] or new.limits[1] < old.limits[1]):
            yield f"{name} has narrowed its range from {old.limits} to {new.limits}"

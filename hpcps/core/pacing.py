"""How long work takes on a rank's device. Workers and servers call it whether the device is real or emulated."""

from collections.abc import Callable

__all__ = ["REAL_DEVICE", "Device"]


class Device:
    """A real device, which needs no delay."""

    def pace(self, step: int, work: float, *, began_s: float) -> None:
        """Sleep until the device would have finished the work that it began at this monotonic time."""

    def after_all_reduce(self, barrier: Callable[[], None]) -> None:
        """Wait in ``barrier`` if the device needs it. An all-reduce has waited for a real one, but not for `pace`."""

    def seconds(self, step: int, work: float) -> float:
        """Seconds that this amount of work takes at a step; 0: the real time."""
        return 0.0

    def timed_elems(self, num_elems: int) -> int:
        """How many of a batch's input elements affect its time."""
        return num_elems

    def timed_pass_s(self, whole_s: float, served_s: float) -> float:
        """The time of a forward pass, of which modules whose rows may move take ``served_s``."""
        return whole_s


REAL_DEVICE = Device()

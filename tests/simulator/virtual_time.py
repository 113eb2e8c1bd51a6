"""An event loop whose time jumps to the next timer whenever it is idle.

Nothing really sleeps, so a program takes the same steps at the same virtual times under any load.
Threads and I/O are refused.
"""

import asyncio
import math
import selectors
import threading
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from contextvars import Context
from heapq import heappop, heappush
from typing import Any, Never, override

from gradientmail.errors import GradientMailError

SPIN_LIMIT = 100_000
"""A program counts as spinning if time stands still for more than this many loop iterations."""


class VirtualTimeError(GradientMailError):
    """The program under virtual time cannot continue, or does something that needs real time."""


class Deadlock(VirtualTimeError):
    """Every task waits for another one: nothing is ready and no timer is set."""


class TimeLimitReached(VirtualTimeError):
    """The program did not end within ``limit_seconds`` of virtual time."""


type _Timer = asyncio.TimerHandle | asyncio.Future[None]
"""A callback to run, or a future to complete, when its time comes."""


class _JumpingSelector(selectors.BaseSelector):
    """The event loop's selector. Instead of blocking, it advances virtual time to the next timer.

    Timers are most of a simulation's work. For speed, the selector keeps them itself, grouped by
    the moment at which they are due. Timers of one moment fire in the order in which they were set.
    """

    def __init__(self, limit_seconds: float) -> None:
        self.now = 0.0
        self._limit_seconds = limit_seconds
        self._spins = 0
        self._moments: list[float] = []
        """A heap of the keys of ``_timers``."""
        self._timers: dict[float, list[_Timer]] = {}
        self._registered: dict[Any, selectors.SelectorKey] = {}

    def add(self, when: float, timer: _Timer) -> None:
        """Fire ``timer`` at the time ``when``, unless it has been cancelled by then."""
        timers = self._timers.get(when)
        if timers is None:
            self._timers[when] = [timer]
            heappush(self._moments, when)
        else:
            timers.append(timer)

    @override
    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        began = self.now
        if timeout is None:
            self._advance()
        self._spins = self._spins + 1 if self.now == began else 0
        if self._spins > SPIN_LIMIT:
            self._spins = 0  # so that the tasks can still be cancelled
            raise VirtualTimeError(f"the program spins at {self.now:g} virtual seconds")
        if self._moments and self._moments[0] <= self.now:
            # Fire one batch only: timers could keep setting new ones for the same moment.
            moment = heappop(self._moments)
            for timer in self._timers.pop(moment):
                _fire(timer)
        return []

    def _advance(self) -> None:
        """Advance the time to the next timer."""
        while self._moments and all(map(_is_over, self._timers[self._moments[0]])):
            moment = heappop(self._moments)
            del self._timers[moment]
        when = self._moments[0] if self._moments else math.inf
        if when == math.inf:
            raise Deadlock(
                f"nothing is ready and no timer is set at {self.now:g} virtual seconds: every task "
                f"waits for another one, or for a thread or a socket, which virtual time lacks"
            )
        if when > self._limit_seconds:
            raise TimeLimitReached(f"not ended after {self._limit_seconds:g} virtual seconds")
        self.now = max(self.now, when)

    @override
    def register(self, fileobj: Any, events: int, data: Any = None) -> selectors.SelectorKey:
        """Accept only the first registration, which is the event loop's own wake-up socket."""
        if self._registered:
            raise VirtualTimeError("virtual time has no sockets and no pipes")
        key = selectors.SelectorKey(fileobj, fileobj, events, data)
        self._registered[fileobj] = key
        return key

    @override
    def unregister(self, fileobj: Any) -> selectors.SelectorKey:
        return self._registered.pop(fileobj)

    @override
    def get_map(self) -> Mapping[Any, selectors.SelectorKey]:
        return self._registered


def _is_over(timer: _Timer) -> bool:
    return timer._cancelled if isinstance(timer, asyncio.TimerHandle) else timer.done()


def _fire(timer: _Timer) -> None:
    if isinstance(timer, asyncio.TimerHandle):
        if not timer._cancelled:
            timer._run()  # the callback's errors go to the event loop's exception handler
    elif not timer.done():
        timer.set_result(None)


class VirtualTimeLoop(asyncio.SelectorEventLoop):
    """An event loop that runs on virtual time, starting at 0 seconds.

    Scheduling is much of a simulation's work, so this class omits what asyncio needs only for real
    I/O.
    """

    _ready: deque[asyncio.Handle]
    _stopping: bool
    _closed: bool

    def __init__(self, *, limit_seconds: float = math.inf) -> None:
        """Raise ``TimeLimitReached`` instead of advancing past ``limit_seconds``."""
        self._timeline = _JumpingSelector(limit_seconds)
        self._thread = threading.get_ident()
        super().__init__(self._timeline)

    @override
    def time(self) -> float:
        """Virtual seconds since the event loop was made."""
        return self._timeline.now

    @override
    def set_debug(self, enabled: bool) -> None:
        """Set the debug flag, and replace ``get_debug`` with a built-in function that returns it.

        This saves time, because every new future and handle calls ``get_debug``.
        """
        super().set_debug(enabled)
        self.get_debug = enabled.__bool__

    def _run_once(self) -> None:
        ready = self._ready
        self._timeline.select(0 if ready or self._stopping else None)
        for _ in range(len(ready)):
            handle = ready.popleft()
            if not handle._cancelled:
                handle._run()

    @override
    def call_soon(
        self, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.Handle:
        """Schedule a call for the next iteration."""
        if self._closed:
            raise RuntimeError("the event loop is closed")
        handle = asyncio.Handle(callback, args, self, context)
        self._ready.append(handle)
        return handle

    @override
    def call_at(
        self,
        when: float,
        callback: Callable[..., object],
        *args: Any,
        context: Context | None = None,
    ) -> asyncio.TimerHandle:
        """Schedule a call. Calls for the same moment run in the order of scheduling."""
        if self._closed:
            raise RuntimeError("the event loop is closed")
        timer = asyncio.TimerHandle(when, callback, args, self, context)
        self._timeline.add(when, timer)
        return timer

    def passing(self, seconds: float) -> asyncio.Future[None]:
        """A future that is done in ``seconds``; cheaper than ``asyncio.sleep``."""
        waiting = self.create_future()
        self._timeline.add(self._timeline.now + seconds, waiting)
        return waiting

    @override
    def call_soon_threadsafe(self, *args: Any, **kwargs: Any) -> asyncio.Handle:
        """Act as ``call_soon`` on the event loop's own thread. Raise on any other thread."""
        if threading.get_ident() != self._thread:
            raise VirtualTimeError("another thread called into virtual time, which has only one")
        return self.call_soon(*args, **kwargs)

    @override
    def run_in_executor(self, executor: object, func: object, *args: object) -> Never:
        """Raise ``VirtualTimeError``, since a thread's work has no virtual duration."""
        raise VirtualTimeError(
            "threads cannot run under virtual time; pass gradientmail.utils.clock.inline as offload"
        )


class VirtualClock:
    """A ``Clock`` on the event loop's time, for a node whose clock may run at another rate."""

    def __init__(self, rate: float = 1.0) -> None:
        """This clock advances ``rate`` seconds for each second of the event loop."""
        if not 0 < rate < math.inf:
            raise ValueError(f"a clock's rate must be positive and finite, got {rate!r}")
        self.rate = rate
        self._paused = False
        self._deferred: list[_ClockTimer] = []

    def now(self) -> float:
        """Seconds on this clock; 0 when the event loop was made."""
        return asyncio.get_running_loop().time() * self.rate

    def wall(self) -> float:
        """The wall-clock time in seconds. It starts at the same fixed value in every simulation."""
        return 1_800_000_000.0 + asyncio.get_running_loop().time()

    def pause(self) -> None:
        """Hold all timers until ``resume``, as in a suspended process. Time still passes."""
        self._paused = True

    def resume(self) -> None:
        """Fire the timers that expired during the pause."""
        self._paused = False
        for timer in self._deferred:
            asyncio.get_running_loop().call_soon(timer.fire)
        self._deferred.clear()

    async def sleep(self, seconds: float) -> None:
        """Return after ``seconds`` on this clock."""
        waiting = asyncio.get_running_loop().create_future()

        def wake() -> None:
            if not waiting.done():
                waiting.set_result(None)

        cancel = self.call_later(seconds, wake)
        try:
            await waiting
        finally:
            cancel()

    def call_later(self, seconds: float, callback: Callable[[], object]) -> Callable[[], None]:
        """Call ``callback`` in ``seconds`` on this clock; return a function that cancels it."""
        timer = _ClockTimer(self, callback)
        loop = asyncio.get_running_loop()
        timer.handle = loop.call_at(loop.time() + seconds / self.rate, timer.fire)
        return timer.cancel


class _ClockTimer:
    """A timer that is deferred if its clock is paused when it expires."""

    __slots__ = ("_callback", "_clock", "handle")

    handle: asyncio.TimerHandle

    def __init__(self, clock: VirtualClock, callback: Callable[[], object]) -> None:
        self._clock = clock
        self._callback: Callable[[], object] | None = callback

    def fire(self) -> None:
        if self._clock._paused:
            self._clock._deferred.append(self)
        elif self._callback is not None:
            callback = self._callback
            self._callback = None
            del self.handle  # breaks a cycle: worlds run without the garbage collector
            callback()

    def cancel(self) -> None:
        if self._callback is not None:  # most timers have already fired when they are cancelled
            self._callback = None
            self.handle.cancel()


def passing(seconds: float) -> Awaitable[None]:
    """A cheaper ``asyncio.sleep`` for virtual time, which works on any event loop."""
    loop = asyncio.get_running_loop()
    if seconds > 0 and isinstance(loop, VirtualTimeLoop):
        return loop.passing(seconds)
    return asyncio.sleep(seconds)


def run_virtual[T](
    main: Callable[[], Coroutine[Any, Any, T]], *, limit_seconds: float = math.inf
) -> T:
    """Run ``main()`` under virtual time and return its result.

    Raises ``Deadlock`` when nothing can ever happen any more, ``TimeLimitReached`` when the end
    is not reached within ``limit_seconds`` (virtual ones), and ``VirtualTimeError`` when the
    program spins without letting time pass, or uses threads or sockets.
    """

    def make_loop() -> VirtualTimeLoop:
        return VirtualTimeLoop(limit_seconds=limit_seconds)

    with asyncio.Runner(loop_factory=make_loop) as runner:
        return runner.run(main())

"""The process of one program: `runner ROOT HOST MODULE:CLASS RATE` repeats its steps and records their outcomes."""

import sys
import time
from pathlib import Path
from pkgutil import resolve_name
from random import Random


def stop_file(root):
    """Return the file whose presence makes each program exit after its next successful step."""
    return root / "programs/stop"


def describe(error):
    return f"{type(error).__name__}: {(getattr(error, 'stderr', None) or b'').decode()[-400:] or error}"


def _repeat_steps(program, rate):
    record, random = program.record, Random(program.name)
    number = record.last_begun()
    while True:
        number += 1
        start = time.time()
        record.add("begun", step=number)
        try:
            program.step(number)
        except program.errors as error:
            record.add("failed", step=number, start=start, error=describe(error))
            program.close()
        else:
            record.add("acknowledged", step=number, start=start)
            if stop_file(program.root).exists():
                program.close()
                return
        time.sleep(program.interval_at(rate) * random.uniform(0.5, 1.5))


if __name__ == "__main__":
    _root, _host, _class, _rate = sys.argv[1:]
    _repeat_steps(resolve_name(_class)(Path(_root), _host), float(_rate))

"""The interpreter in which the scripted tests of one pytest worker run. See `scripted.py`."""

import pickle
import sys
from functools import partial
from pathlib import Path
from types import ModuleType

from tests.system_simulation import runner


def _load(path: str) -> ModuleType:
    """Import a test module with pytest's explanations of failed assertions."""
    from _pytest.assertion.rewrite import _rewrite_test

    if (name := f"scripted:{path}") not in sys.modules:
        sys.modules[name] = module = ModuleType(name)
        module.__file__ = path
        exec(_rewrite_test(Path(path), None)[1], vars(module))
    return sys.modules[name]


def main() -> None:
    requests, replies = sys.stdin.buffer, sys.stdout.buffer
    sys.stdout = sys.stderr
    runner.prepare()
    while requests.peek(1):
        path, name, seed, arguments = pickle.load(requests)
        script = partial(getattr(_load(path), name).__wrapped__, **arguments)
        pickle.dump(runner.run(seed, script), replies)
        replies.flush()


if __name__ == "__main__":
    main()

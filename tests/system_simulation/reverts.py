"""Earlier fixes that a run can undo in memory, to show that the seeds find such bugs."""

import sys
from importlib.machinery import PathFinder, SourceFileLoader

# Each is named after the commit of the fix, and has the module, today's text, and the text that brings the bug back.
REVERTS: dict[str, tuple[tuple[str, str, str], ...]] = {}


def revert(name: str) -> None:
    """Change the modules as they are imported."""

    class Loader(SourceFileLoader):
        def get_code(self, module: str):
            source = self.get_source(module)
            for _, fixed, broken in (edit for edit in REVERTS[name] if edit[0] == module):
                assert source.count(fixed) == 1, f"{module} no longer has the text of {name} exactly once"
                source = source.replace(fixed, broken)
            return compile(source, self.path, "exec")

    class Finder:
        @staticmethod
        def find_spec(module: str, path: list[str] | None, _target: object = None):
            if all(edit[0] != module for edit in REVERTS[name]):
                return None
            spec = PathFinder.find_spec(module, path)
            spec.loader = Loader(module, spec.origin)
            return spec

    sys.meta_path.insert(0, Finder)

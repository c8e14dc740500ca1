"""scripts/region_faults: `scripts/simulate --topology regions`, summarized in JSON. The third region is a witness."""

import sys
from collections import Counter

from tests.cluster.simulation_alias import simulate, simulation_parser

_UNMEASURED = ("healed_s", "comparisons", "merkle_diffs", "acknowledged_bytes", "unshipped_bytes", "lost_bytes")


def main() -> int:
    parser = simulation_parser("scripts/region_faults", __doc__, minutes=10)
    parser.add_argument("--nodes", type=int, nargs=3, choices=(1, 2, 3), help="the nearest of 1 1 1, 3 1 1 and 3 3 1")
    parser.set_defaults(json=True, nodes=(3, 3, 1))
    options = parser.parse_args()
    sizes = (*sorted((1 if size == 1 else 3 for size in options.nodes[:2]), reverse=True), 1)

    def own_keys(reached: Counter[str]) -> dict:
        unmeasured = {"packets": {}, "merkle_roots": {}, **dict.fromkeys(_UNMEASURED)}
        return {"nodes": sizes, "conflicts": {"all": reached["conflict copies"]}, **unmeasured}

    return simulate("regions", options, own_keys, sizes)


if __name__ == "__main__":
    sys.exit(main())

"""scripts/region_faults: `scripts/simulate --topology regions --json`. The third region is a witness of one node."""

import sys

from tests.cluster.simulation_alias import simulate, simulation_parser

if __name__ == "__main__":
    parser = simulation_parser("scripts/region_faults", __doc__, minutes=10)
    parser.add_argument("--nodes", type=int, nargs=3, choices=(1, 2, 3), help="the nearest of 1 1 1, 3 1 1 and 3 3 1")
    parser.set_defaults(json=True)
    options = parser.parse_args()
    sizes = options.nodes and (*sorted((1 if size == 1 else 3 for size in options.nodes[:2]), reverse=True), 1)
    sys.exit(simulate("regions", options, sizes))

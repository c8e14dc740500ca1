"""Pure planners for shard placement, repair, rebalancing and capacity.

Each segment record lists the bricks that were chosen, so the placement rules can change without moving any data.
"""

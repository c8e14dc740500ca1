"""Background maintenance: healing, scrub, garbage collection, conversion, rebalancing and related reports."""

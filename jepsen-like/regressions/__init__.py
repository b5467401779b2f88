"""Known faults of the published consensus engine, each paired with this store's behaviour in the same scenario."""

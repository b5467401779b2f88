"""Known faults of PySyncObj as released, each paired with this store's behaviour in the same scenario."""

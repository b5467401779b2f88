"""The parts of `tests.bench.compare`: single measurements, their storage, and the report."""

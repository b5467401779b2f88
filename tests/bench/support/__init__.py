"""Code that several benchmarks share, and the programs and steps that single benchmarks run."""

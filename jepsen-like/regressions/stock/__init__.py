"""Scripts that drive the published engine. They import nothing from kvstore, and print one JSON object."""

"""Scripts that drive the released PySyncObj. They import nothing from kvstore, and print one JSON object."""

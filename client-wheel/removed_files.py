"""Installed as `kvstore.py`. Python prefers the package of that name, and gets here only if its files are gone."""

raise ImportError(
    "the files of kvstore-client were removed with the wheel kvstore, which shared them. In a copy of the repository, "
    "run: pip install --force-reinstall --no-deps ./client-wheel (and ./testing-wheel, if you use it)"
)

"""The start of `kv`, and of `python -m kvcli`.

Most commands run for a tenth of a second, of which the garbage collector would take a quarter: it scans the modules
again and again while they are imported, and once more at exit.
"""

import gc
import sys

# More than a command's imports create.
_FIRST_COLLECTION_OBJECTS = 150_000
_EXIT_INTERNAL = 8  # `exit_codes` needs a complete installation


def _postpone_first_collection() -> None:
    usual_threshold, *older_generations = gc.get_threshold()

    def restore(phase: str, _info: dict[str, int]) -> None:
        if phase == "stop":
            gc.callbacks.remove(restore)
            if gc.get_threshold()[0] == _FIRST_COLLECTION_OBJECTS:  # else the command has set its own
                gc.set_threshold(usual_threshold, *older_generations)

    gc.set_threshold(_FIRST_COLLECTION_OBJECTS, *older_generations)
    gc.callbacks.append(restore)


def main() -> None:
    """The console script."""
    if sys.platform == "win32":
        print("kv: this command needs Linux or macOS; on Windows, use WSL or the Python client", file=sys.stderr)
        sys.exit(_EXIT_INTERNAL)

    try:
        _run()
    except ImportError:
        try:
            import kvstore.installation  # noqa: F401 - too slow for every start
        except ImportError as cause:
            print(f"kv: {cause}", file=sys.stderr)
            sys.exit(_EXIT_INTERNAL)
        raise


def _run() -> None:
    if sys.argv[1:2] == ["serve"]:
        from kvcli.process import stop_signals

        stop_signals.exit_at_once()
    _postpone_first_collection()
    from kvcli import main as program

    try:
        program.main()
    finally:
        gc.freeze()  # so the collection at exit has nothing to scan


if __name__ == "__main__":
    main()

"""The main loop of the programs in this folder. Their arguments are ENDPOINTS PASSWORD."""

import asyncio
import inspect
import sys

ENDPOINTS, PASSWORD = sys.argv[1:]


async def serve(run_round):
    """Run a round for each number on standard input, and print "ok" or its error."""
    while number := (await asyncio.to_thread(sys.stdin.readline)).strip():
        try:
            if inspect.isawaitable(result := run_round(number)):
                await result
        except Exception as error:
            print(*repr(error).split(), flush=True)
        else:
            print("ok", flush=True)

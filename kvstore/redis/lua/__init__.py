"""Lua scripts. They run in a child process, at the node that received them, and never while the log is applied.

May import the parts that `kvstore.redis` lists below it, and the layers below that package.
"""

from kvstore.redis.lua.interpreter import Interpreter, Lookup, ScriptAborted, is_installed

__all__ = ["Interpreter", "Lookup", "ScriptAborted", "is_installed"]

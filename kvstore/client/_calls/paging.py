"""Methods that read pages, and yield their items one by one."""

import functools
import inspect
from collections.abc import AsyncIterator, Callable, Sequence
from types import GenericAlias
from typing import Any, get_args


def flattened[**P, T](pages: Callable[P, AsyncIterator[Sequence[T]]]) -> Callable[P, AsyncIterator[T]]:
    """Decorator: turns a generator of pages into one of their items.

    The blocking client calls the original (`pages_of`), so that it crosses threads only once for each page.
    """

    @functools.wraps(pages)
    async def items(*args: P.args, **kwargs: P.kwargs) -> AsyncIterator[T]:
        async for page in pages(*args, **kwargs):
            for item in page:
                yield item

    # `help` and editors are to show an iterator of items, not of pages.
    signature = inspect.signature(pages)
    (page_type,) = get_args(signature.return_annotation)
    return_type = GenericAlias(AsyncIterator, get_args(page_type))
    items.__annotations__ = {**pages.__annotations__, "return": return_type}
    vars(items).update(__signature__=signature.replace(return_annotation=return_type), _pages=pages)
    return items


def pages_of(method: Callable[..., AsyncIterator[Any]]) -> Callable[..., AsyncIterator[Sequence[Any]]] | None:
    """The generator of pages behind a `flattened` method; None for any other method."""
    return getattr(method, "_pages", None)

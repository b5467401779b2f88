"""Prints docs/reference/configuration.md."""

import sys

from kvstore.config.loading import render_markdown

sys.stdout.write(render_markdown())

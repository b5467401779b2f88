"""Prints docs/reference/configuration.md."""

import sys

from kvstore.config.reference_page import render_markdown

sys.stdout.write(render_markdown())

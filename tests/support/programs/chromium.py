"""Finds Chromium for the browser tests."""

import os
import shutil

import pytest

CHROMIUM = shutil.which("chromium") or shutil.which("chromium-browser") or shutil.which("google-chrome")
# Chromium's sandbox does not work as root. Only this project's own pages are loaded.
SANDBOX = ["--no-sandbox"] if os.geteuid() == 0 else []
# Chromium creates a Unix socket in TMPDIR, whose path may be too long for that.
ENVIRONMENT = os.environ | {"TMPDIR": "/tmp"}

needs_chromium = pytest.mark.skipif(
    CHROMIUM is None, reason="chromium is not installed; cluster/install-extras.sh installs it"
)

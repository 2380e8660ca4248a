"""Shared fixtures for the cluster tests."""

from __future__ import annotations

from tests.support.inline_execution import at_once

__all__ = ["at_once"]

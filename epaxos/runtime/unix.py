"""`os` and `signal`, for the tools that `system.demand` keeps from other systems. Their types are those of Linux."""

import sys
from typing import TYPE_CHECKING, Any

__all__ = ["os", "signal"]

if TYPE_CHECKING and sys.platform != "linux":
    os: Any
    signal: Any
else:
    import os
    import signal

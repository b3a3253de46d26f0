"""A node's connection to the operating system: clocks, configuration files, logging, metrics and TLS.

The package guarantees three things:

- A sleep never ends early, whatever happens to the wall clock. The `never_early` invariant depends on this.
- All errors in a configuration file are reported together, each with its line and key.
- Recording a metric takes less than a microsecond and no lock, so hot paths can afford it.

Read `clock.py` first. `config.py` builds the `Settings` of `core/settings.py` from YAML and the environment, and `metrics.py` holds the
counters. `file_watcher.py` reloads tokens and certificates while the node runs, and `tls.py` accepts TLS connections from clients and
peers.
"""

from wheelsched.runtime.clock import RealClock, VirtualClock
from wheelsched.runtime.config import data_dir, load_settings, reference_yaml
from wheelsched.runtime.logs import setup_logs
from wheelsched.runtime.loop_lag import LoopLagMonitor
from wheelsched.runtime.metrics import Metrics

__all__ = ["LoopLagMonitor", "Metrics", "RealClock", "VirtualClock", "data_dir", "load_settings", "reference_yaml", "setup_logs"]

"""The process around the package: forks, signals, gevent and eventlet."""

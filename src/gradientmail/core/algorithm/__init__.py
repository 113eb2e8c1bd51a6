"""The mathematics: configuration, schedule, partition, merge, outer step, precision.

These are values and pure functions that use a backend's arithmetic. Nothing here knows keys, bytes
or stores, and nothing here imports a framework.
"""

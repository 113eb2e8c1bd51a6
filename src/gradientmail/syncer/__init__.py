"""The half of a node on the asyncio thread: it joins, publishes, fetches and closes rounds."""

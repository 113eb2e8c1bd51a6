"""A node's background half, on the asyncio thread: it joins, publishes, fetches and merges."""

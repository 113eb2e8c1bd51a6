"""Does each node read its own data, also after a failure?"""

"""How close does a new model get to data parallelism's loss?"""

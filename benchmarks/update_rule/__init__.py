"""Are the update rule's defaults good for every kind of job?"""

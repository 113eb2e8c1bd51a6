"""What will a fleet gain, with its model, its steps and its links?"""

"""The mathematics of the merge rules, and the merging of clipped deltas, slices and buffers."""

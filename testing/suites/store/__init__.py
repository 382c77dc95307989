"""The default store when it is large, and on small disks."""

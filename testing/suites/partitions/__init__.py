"""The program as shipped, checked from outside while its network and its nodes fail."""

"""Compare the replicas of each Region among several stores."""

"""What a process gets from its node: the connection, the requests on it, and the job's code."""

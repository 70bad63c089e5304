"""The answers to a trainer's requests, with a class for each kind of job."""

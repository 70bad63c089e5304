"""Copies a file over plain TCP: `tcp_copy.py serve FILE` on one host, and `tcp_copy.py fetch ADDRESS` on another."""

import socket
import sys
import tempfile
import time

PORT = 9400


def serve(path: str) -> None:
    with socket.create_server(("", PORT)) as server:
        print("listening", flush=True)
        while True:
            with server.accept()[0] as connection, open(path, "rb") as file:
                connection.sendfile(file)


def fetch(address: str) -> None:
    """Prints when the copy began, and when its last byte arrived."""
    began = time.time()
    buffer = memoryview(bytearray(2**20))
    with socket.create_connection((address, PORT)) as connection, tempfile.TemporaryFile() as file:
        while size := connection.recv_into(buffer):
            file.write(buffer[:size])
        received = time.time()
    print(began, received)


if __name__ == "__main__":
    {"serve": serve, "fetch": fetch}[sys.argv[1]](sys.argv[2])

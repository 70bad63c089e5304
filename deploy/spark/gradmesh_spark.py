"""The Spark application that trains, tests and extracts features. See docs/deploy/yarn.md.

    spark-submit --archives gradmesh.tar.gz gradmesh_spark.py train --model lenet --data digits --out hdfs:///runs/lenet

This file only finds gradmesh: in the archive that `mesh pack` has written, or else among the installed Python packages.
"""

import glob
import os
import re
import signal
import subprocess
import sys
import tempfile
import zlib

from pyspark import SparkConf, SparkContext

MARKER = "gradmesh-pack.json"
"""The first file of the archive."""


def fail(message: str) -> None:
    print(f"error: {message}", file=sys.stderr)
    sys.exit(2)


def unpack(scratch: str) -> "str | None":
    """Returns the folder of the unpacked archive, or None if the application has none."""
    SparkContext._ensure_initialized()
    configuration, jvm = SparkConf(), SparkContext._jvm
    if configuration.get("spark.submit.deployMode") == "cluster" and (markers := glob.glob(f"*/{MARKER}")):
        return os.path.abspath(os.path.dirname(markers[0]))
    # In client mode, YARN unpacks archives for the executors only.
    archives = ",".join(configuration.get(name, "") for name in ("spark.yarn.dist.archives", "spark.archives")).split(",")
    for uri in (archive.partition("#")[0] for archive in archives):
        if not uri.endswith((".tar.gz", ".tgz")):
            continue
        path = jvm.org.apache.hadoop.fs.Path(jvm.java.net.URI(re.sub("^local:", "file:", uri)))
        files = path.getFileSystem(jvm.org.apache.spark.deploy.SparkHadoopUtil.get().conf())
        if not files.exists(path):
            fail(f"there is no file {uri}; check --archives")
        stream = files.open(path)
        start = bytes(jvm.org.apache.commons.io.IOUtils.toByteArray(stream, min(1024, files.getFileStatus(path).getLen())))
        stream.close()
        if not (start.startswith(b"\x1f\x8b") and zlib.decompressobj(wbits=31).decompress(start).startswith(MARKER.encode())):
            continue
        if os.statvfs(scratch).f_flag & os.ST_NOEXEC:
            fail(f"programs cannot run from {os.path.dirname(scratch)}, where the archive is unpacked; set TMPDIR to another folder")
        local = path.toUri().getPath()
        if files.getUri().getScheme() != "file":
            local = os.path.join(scratch, "archive.tar.gz")
            files.copyToLocalFile(False, path, jvm.org.apache.hadoop.fs.Path(f"file://{local}"), True)
        if subprocess.run(["tar", "-xzf", local, "-C", scratch]).returncode != 0:
            fail(f"{uri} cannot be unpacked in {scratch}; check the free space, or write it again with mesh pack")
        return scratch
    return None


def main() -> int:
    if sys.version_info < (3, 14):
        fail(f"gradmesh needs Python 3.14 or newer, and {sys.executable} is older; set spark.pyspark.python")
    # An exception, unlike the signal, lets the temporary folders be deleted.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    with tempfile.TemporaryDirectory(prefix="gradmesh-pack-") as scratch:
        if folder := unpack(scratch):
            sys.path.insert(0, os.path.join(folder, "python"))
        try:
            from gradmesh import _application
        except ImportError as error:
            fail(f"gradmesh was not found ({error}); write gradmesh.tar.gz with mesh pack, and pass it to spark-submit --archives")
        return _application.main(sys.argv[1:])


if __name__ == "__main__":
    sys.exit(main())

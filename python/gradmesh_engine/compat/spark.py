"""The private names through which PySpark reaches its JVM. This module does not import PySpark."""

from typing import Any


def has_jvm(session: object) -> bool:
    """A session of Spark Connect has none."""
    return hasattr(session, "_jsc")


def start_jvm(context_class: Any) -> None:
    """A `SparkConf` has the settings of spark-submit only after this."""
    context_class._ensure_initialized()


def java_context(context: Any) -> Any:
    return context._jsc


def hadoop_package(context: Any) -> Any:
    return context._jvm.org.apache.hadoop

"""Starts a Spark test warehouse with executor processes on loopback, whose time zone is not UTC."""

import importlib
import os
import sys
import tempfile
from contextlib import contextmanager
from pathlib import Path

import pytest

from warehouses import Warehouse

_FAST_START_JVM_OPTIONS = (
    "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC -XX:-UsePerfData -Xss4m"
    " -XX:+IgnoreUnrecognizedVMOptions -XX:+UseTransparentHugePages -XX:MetaspaceSize=256m"
    " -XX:+UnlockDiagnosticVMOptions -XX:-BytecodeVerificationRemote"
)
"""These options make Java start faster but compute more slowly. Benchmarks override them with `COMITY_TEST_JAVA`."""


@contextmanager
def run_spark_session(folder: str, settings=()):
    """Run a Spark session that stores all of its files in `folder`, and stop its processes when the block exits."""
    pyspark = importlib.import_module("pyspark")
    java = os.environ.get("COMITY_TEST_JAVA", _FAST_START_JVM_OPTIONS)
    # Two tasks run concurrently outside the driver. A second executor process costs 20 seconds of CPU time, so the
    # default is one executor with two cores.
    executors = 2 if java != _FAST_START_JVM_OPTIONS or os.environ.get("COMITY_THOROUGH") == "1" else 1
    home = Path(folder, "home")
    home.mkdir(exist_ok=True)
    # Use a private Spark home, because workers write under it. It omits the PySpark archive, so the workers import the
    # compiled package instead.
    for part in {"bin", "jars"} - {path.name for path in home.iterdir()}:
        (home / part).symlink_to(Path(pyspark.__file__).parent / part)
    (home / "RELEASE").touch()
    variables = {
        "SPARK_HOME": str(home),
        "SPARK_LOCAL_IP": "127.0.0.1",
        "SPARK_LOCAL_HOSTNAME": "127.0.0.1",
        "SPARK_LOCAL_DIRS": f"{folder}/local",
        "SPARK_SCALA_VERSION": "2.13",
        "SPARK_LAUNCHER_OPTS": _FAST_START_JVM_OPTIONS,
        "PYSPARK_PYTHON": sys.executable,
    }
    options = {
        "spark.master": f"local-cluster[{executors},{2 // executors},1024]",
        "spark.driver.host": "127.0.0.1",
        "spark.driver.bindAddress": "127.0.0.1",
        "spark.driver.extraJavaOptions": f"{java} -Dderby.system.home={folder}",
        "spark.executor.extraJavaOptions": java,
        "spark.master.rest.enabled": "false",
        "spark.ui.enabled": "false",
        "spark.ui.showConsoleProgress": "false",
        "spark.log.level": "OFF",
        "spark.locality.wait": "0",
        "spark.task.maxFailures": "1",
        "spark.default.parallelism": "2",
        "spark.sql.shuffle.partitions": "2",
        "spark.sql.session.timeZone": "Europe/Oslo",
        "spark.sql.warehouse.dir": f"{folder}/warehouse",
        **dict(settings),
    }
    with pytest.MonkeyPatch.context() as patch:
        for name, value in variables.items():
            patch.setenv(name, value)
        spark = importlib.import_module("pyspark.sql").SparkSession.builder.config(map=options).getOrCreate()
    gateway = pyspark.SparkContext._gateway
    try:
        yield spark
    finally:
        spark.stop()
        gateway.shutdown()
        # The JVM exits when its standard input is closed.
        gateway.proc.communicate()
        pyspark.SparkContext._gateway = pyspark.SparkContext._jvm = None


@contextmanager
def started():
    with tempfile.TemporaryDirectory() as folder, run_spark_session(folder) as spark:
        yield Warehouse("spark", lambda: spark)

"""Builds clients/java, and the programs among its tests."""

import fcntl
import subprocess
from functools import cache

from tests.documents import ROOT
from tests.programs import program

MODULE = ROOT / "clients/java/client"
QUICK_JVM = "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"


@cache
def class_path() -> str:
    listing = MODULE / "target/class-path.txt"
    sources = [MODULE / "pom.xml", MODULE.parent / "pom.xml", *MODULE.glob("src/**/*.java")]
    sources += [*ROOT.glob("proto/**/*.proto"), *ROOT.glob("clients/conformance/responses/*.proto")]
    with open(__file__) as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # Tests run in several processes.
        if not listing.exists() or listing.stat().st_mtime < max(each.stat().st_mtime for each in sources):
            program("javac")
            goals = "test-compile", "dependency:build-classpath", f"-Dmdep.outputFile={listing}"
            subprocess.run([program("mvn"), "--batch-mode", "--quiet", *goals], cwd=MODULE, check=True)
            listing.touch()
    jars = [jar for jar in listing.read_text().split(":") if "opentelemetry" not in jar]  # It is optional.
    return ":".join([f"{MODULE}/target/classes", f"{MODULE}/target/test-classes", *jars])


def command(main: str, *options: str) -> list[str]:
    """`main` is a class in the package cacheservice, and `options` are those of the JVM."""
    return [program("java"), *QUICK_JVM, *options, "-cp", class_path(), f"cacheservice.{main}"]

"""Installs the third-party clients of programs/ from their packages."""

import os
import sys
from pathlib import Path

from tests.e2e.contrib.downloads import uv
from tests.e2e.go_program import BUILD_SECONDS, GO_SETTINGS, run
from tests.programs import installed, program

QUICK_JVM = ("-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC")


def install(folder: Path) -> list[str]:
    """Installs the dependencies into a copy of a folder of programs/. Returns the command to run it."""
    environment = {**os.environ, **GO_SETTINGS, "MAVEN_OPTS": " ".join(QUICK_JVM)}

    def build(*command: str) -> None:
        run(list(command), folder, environment, BUILD_SECONDS)

    match folder.name.partition("_")[0]:
        case "python":
            build(sys.executable, "-m", "venv", "--without-pip", ".")
            uv("pip", "install", "-q", "--python", f"{folder}/bin/python", "-r", f"{folder}/requirements.txt")
            return [f"{folder}/bin/python", "-E", f"{folder}/programs.py"]
        case "go":
            build(installed("go"), "build")
            return [f"{folder}/programs"]
        case "node":
            build(installed("npm"), "install", "--no-audit", "--no-fund", "--ignore-scripts")
            return ["node", f"{folder}/programs.mjs"]
        case "java":
            fetch = "org.apache.maven.plugins:maven-dependency-plugin:3.11.0:copy-dependencies"
            build(installed("mvn", "maven"), "--batch-mode", "--quiet", fetch)
            classes = f"{folder}:{folder}/target/dependency/*"
            javac = installed("javac", "default-jdk-headless")
            build(javac, *(f"-J{flag}" for flag in QUICK_JVM), "-cp", classes, "Programs.java")
            return ["java", *QUICK_JVM, "-ea", "-cp", classes, "Programs"]
        case "php":
            return [program("php"), "-d", "zend.assertions=1", f"{folder}/programs.php"]
        case _:
            return [program("ruby"), f"{folder}/programs.rb"]

"""Fetches and compiles the Java programs in the directory jvm."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

SOURCES = Path(__file__).resolve().parent / "jvm"
# Every JVM gets the same flags. Without a limit, its memory would depend on that of the machine.
JAVA = ("java", "-Xmx512m", "-XX:+ExitOnOutOfMemoryError")
# A log of each failed call would cost some libraries more than others.
NO_LOG = "-Dorg.slf4j.simpleLogger.defaultLogLevel=off"


def fetch(profile: str, work: Path) -> Path:
    """Returns a directory with the jars of a profile of pom.xml."""
    pom = SOURCES / "pom.xml"
    jars = work / "jars" / profile
    # This copy is written last, so an interrupted download is repeated.
    fetched_pom = jars / "pom.xml"
    if not fetched_pom.exists() or fetched_pom.read_text() != pom.read_text():
        shutil.rmtree(jars, ignore_errors=True)
        maven = ["mvn", "--batch-mode", "--quiet", "--file", pom, "--activate-profiles", profile]
        goal = ["dependency:copy-dependencies", f"-DoutputDirectory={jars}"]
        subprocess.run([*maven, *goal], stdout=sys.stderr, check=True)
        shutil.copy(pom, fetched_pom)
    return jars


def compile_program(main_class: str, libraries: list[Path], work: Path) -> str:
    """Compiles a class and those that it uses, and returns the class path that runs it."""
    classes = work / "classes" / main_class
    library_path = os.pathsep.join(map(str, libraries))
    paths = ["-cp", library_path, "-sourcepath", SOURCES, "-d", classes]
    subprocess.run(["javac", "-proc:none", *paths, SOURCES / f"{main_class}.java"], check=True)
    return f"{classes}{os.pathsep}{library_path}"


def version(jars: Path, artifact: str) -> str:
    [jar] = jars.glob(f"{artifact}-[0-9]*.jar")
    return jar.stem.removeprefix(f"{artifact}-")

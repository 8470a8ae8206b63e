"""Prints the start of each failure in a folder of JUnit reports, so that the end of a log names the cause."""

import sys
from pathlib import Path
from xml.etree import ElementTree

MAX_FAILURES, MAX_LINES, MAX_COLUMNS = 5, 8, 240

failures = [
    (f"{report.stem}: {case.get('classname')}::{case.get('name')}", failure.get("message", ""))
    for report in sorted(Path(sys.argv[1]).glob("*.xml"))
    for case in ElementTree.parse(report).iter("testcase")
    for failure in (*case.iter("failure"), *case.iter("error"))
]
for name, message in failures[:MAX_FAILURES]:
    print(f"== failed in {name}")
    for line in message.splitlines()[:MAX_LINES]:
        print(f"   {line[:MAX_COLUMNS]}")
if len(failures) > MAX_FAILURES:
    print(f"== and {len(failures) - MAX_FAILURES} more")

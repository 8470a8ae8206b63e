"""A file that tells how far an import or a copy has come, so that the next run can go on from there."""

from __future__ import annotations

import json
import os
from collections.abc import Sequence
from pathlib import Path

from cacheservice.tools.importers.source import Position
from cacheservice.tools.importers.tally import KeyTally


class ResumeFile:
    """The file at `path`, which exists from the first `write` until that is finished."""

    def __init__(self, path: Path, options: Sequence[object]) -> None:
        """`options` tell one run from another: with others, the file must not be used."""
        self._path = path
        self._options = list(options)

    def read(self) -> tuple[Position, KeyTally] | None:
        """Returns None if there is no file, or if its run did not get far enough to have a position.

        Raises ValueError if it is the file of something else.
        """
        try:
            found = json.loads(self._path.read_bytes())
            options, position, tally = found["options"], found["position"], KeyTally.from_json(found["tally"])
        except FileNotFoundError:
            return None
        except (KeyError, TypeError, ValueError):
            raise ValueError(f"{self._path} was not written by this command") from None
        if position is None:
            return None
        if options != self._options:
            # They are not quoted: earlier versions have left passwords in them.
            raise ValueError(f"{self._path} belongs to a run with other options: name another file")
        return position, tally

    def write(self, position: Position | None, tally: KeyTally) -> None:
        """Replaces the file, so that whoever is killed meanwhile leaves the previous one."""
        found = {"options": self._options, "position": position, "tally": tally.as_json()}
        new = self._path.with_name(f"{self._path.name}.new")
        new.write_text(json.dumps(found))
        os.replace(new, self._path)

    def remove(self) -> None:
        self._path.unlink(missing_ok=True)

"""Runs `cacheservice` for a `patient_cluster`, with longer values for timeouts that have no setting."""

import os
import sys
from unittest.mock import patch

from cacheservice.__main__ import main
from tests.e2e.patience.sitecustomize import PatientLoader

NO_DEATHS = "TESTS_NO_DEATHS"
"""Variable of the environment with which a suspect has an hour until it is declared dead."""

if __name__ == "__main__":
    sys.meta_path.insert(0, PatientLoader)
    if NO_DEATHS in os.environ:
        patch("cacheservice.membership.config.MembershipConfig.refutable_ms", lambda *_: 3_600_000).start()
    main()

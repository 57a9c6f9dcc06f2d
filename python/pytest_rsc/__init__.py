"""The pytest fixture of `rsc.testing`.

pytest loads this module in every project of the environment. It is therefore outside the `rsc`
package, and imports that only for a test that uses the fixture.
"""

import os
from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from rsc.testing import Deployment


# The name is quoted, because before 8.4.2, pytest evaluates the annotations of every fixture.
@pytest.fixture
def rsc_deployment() -> Iterator["Deployment"]:
    """A private Redis and coordinator for one test. See `rsc.testing.Deployment`.

    During the test, `RSC_COORDINATOR` and `RSC_REDIS_URL` name these servers, and the other `RSC_*`
    variables except `RSC_TEST_*` are unset. Clients default to these variables, which could
    otherwise lead them to production.
    """
    from rsc.testing import Deployment

    with Deployment() as deployment, pytest.MonkeyPatch.context() as patch:
        for name in list(os.environ):
            if name.startswith("RSC_") and not name.startswith("RSC_TEST_"):
                patch.delenv(name)
        patch.setenv("RSC_COORDINATOR", deployment.coordinator_url)
        patch.setenv("RSC_REDIS_URL", deployment.redis_url)
        yield deployment

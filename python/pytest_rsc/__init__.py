"""The pytest fixture of `rsc.testing`.

pytest loads this module in every project of the environment. It is therefore outside the `rsc`
package, and imports that only for a test that uses the fixture.
"""

from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from rsc.testing import Deployment


@pytest.fixture
def rsc_deployment() -> Iterator["Deployment"]:
    """A private Redis and coordinator for one test. See `rsc.testing.Deployment`."""
    from rsc.testing import Deployment

    with Deployment() as deployment:
        yield deployment

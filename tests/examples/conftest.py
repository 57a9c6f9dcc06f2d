import pytest

# A failed assertion in that module then shows the missing events.
pytest.register_assert_rewrite("system")

"""Checks that the guides show the code of the examples, which the other tests run."""

import re

import pytest
from adapters import EXAMPLES
from servers import ROOT

SOURCES = [
    "python/*.*",
    "django/*/*.py",
    "node/src/*.ts",
    "prisma/src/*.ts",
    "java/src/**/*.*",
    "rust/src/*.rs",
]


def without_indentation(text: str) -> str:
    return re.sub(r"^ +", "", text, flags=re.MULTILINE)


@pytest.mark.parametrize(
    ("page", "heading", "languages"),
    [
        ("guides/database.md", "# Use a database", "python|ts|java|rust,ignore"),
        ("guides/java.md", "# Java and Spring Boot", "java|properties"),
        ("guides/node.md", "## Run in Nest", "ts"),
        ("guides/python.md", "### Run in FastAPI's lifespan", "python"),
        ("production.md", "# Go to production", "properties"),
    ],
)
def test_section_shows_only_code_of_the_examples(page: str, heading: str, languages: str) -> None:
    _, section = (ROOT / "docs" / page).read_text().split(f"{heading}\n")
    if heading.startswith("##"):
        section = section.split("\n## ")[0]
    excerpts = re.findall(f"^```(?:{languages})\n(.*?)^```", section, re.MULTILINE | re.DOTALL)
    files = [file for pattern in SOURCES for file in EXAMPLES.glob(pattern) if file.is_file()]
    sources = [without_indentation(file.read_text()) for file in files]

    assert excerpts
    for excerpt in excerpts:
        assert any(without_indentation(excerpt) in source for source in sources), excerpt

#!/usr/bin/env python3
"""Compares every language's client options with docs/reference/client-options.md.

It checks the names, the defaults in the code, and those that a language's documentation states.
"""

import math
import re
import sys
from collections.abc import Iterator
from dataclasses import dataclass

import bindings

PAGE = "docs/reference/client-options.md"

# In milliseconds or bytes. Spring's MB is a MiB.
UNITS = {"": 1, "ms": 1, "s": 1_000, "m": 60_000, "min": 60_000, "MB": 2**20, "MiB": 2**20}
DURATION_FUNCTIONS = {
    "from_millis": "ms",
    "from_secs": "s",
    "from_mins": "min",
    "ofSeconds": "s",
    "ofMinutes": "min",
}
QUANTITY = r"(\d+(?:[.,]\d+)?) ?(ms|s|min|m|MiB|MB|)\b"

GO_INITIALISMS = {"ca", "id"}
SPRING_PREFIXES = {
    "Consumer": "rsc.consumer.",
    "Producer": "rsc.producer.",
    "All clients": "rsc.",
    "Redis settings": "rsc.redis.",
}


@dataclass(frozen=True)
class Option:
    default: str
    names: dict[str, list[str]]
    """Its names in each language."""


def cells(row: str) -> list[str]:
    return [cell.strip() for cell in row.strip("|").split("|")]


def regular_names(heading: str, name: str) -> dict[str, list[str]]:
    """Spells an option in each language, by the rule that the reference gives."""
    words = name.split("_")
    pascal = "".join(word.upper() if word in GO_INITIALISMS else word.title() for word in words)
    camel = words[0] + "".join(word.title() for word in words[1:])
    kebab = "-".join(words)
    if heading == "Redis settings":
        java = f"with{camel[0].upper()}{camel[1:]}"
        go = pascal
        flag = f"--redis-{kebab}"
    else:
        java = camel
        go = f"With{pascal}"
        flag = f"--{kebab}"
    return {
        "Python": [name],
        "Node": [camel],
        "Java": [java],
        "Spring Boot": [SPRING_PREFIXES[heading] + kebab],
        "Go": [go],
        "Rust": [name],
        "Command": [flag],
    }


def read_section(heading: str) -> dict[str, Option]:
    """Joins a section's table of options with its table of irregular names."""
    text = bindings.find(PAGE, rf"^## {heading}\n(.*?)(?:^## |\Z)")
    tables = [table.splitlines() for table in re.findall(r"(?:^\|.*\n)+", text, re.MULTILINE)]
    descriptions, spellings = tables
    languages = cells(spellings[0])
    irregular = {}
    for spelling in spellings[2:]:
        names = [re.findall("`(.*?)`", cell) for cell in cells(spelling)]
        first_name = next(cell[0] for cell in names if cell)
        irregular[first_name] = dict(zip(languages, names, strict=True))
    options = {}
    for description in descriptions[2:]:
        quoted_name, default, _ = cells(description)
        name = quoted_name.strip("`")
        options[name] = Option(default, irregular.pop(name, None) or regular_names(heading, name))
    if irregular:
        raise ValueError(f"{PAGE}: {heading} does not describe {', '.join(irregular)}")
    return options


def amount(quantity: re.Match[str]) -> float:
    return float(quantity[1].replace(",", "")) * UNITS[quantity[2]]


def documented_value(default: str) -> float | str:
    """Reads a default of the reference, without any exception after its first value."""
    quantity = re.match(QUANTITY, default)
    if quantity:
        return amount(quantity)
    return {"On": "true", "Off": "false"}.get(default, default.strip("`").lower())


def evaluate(expression: str) -> float | str:
    """Evaluates a literal of any language, such as `64 << 20` or `Duration.ofMinutes(5)`."""
    expression = re.sub(r"(?<=\d)_", "", expression)
    if duration := re.fullmatch(r"Duration\W+(\w+)\((\d+)\)", expression):
        return int(duration[2]) * UNITS[DURATION_FUNCTIONS[duration[1]]]
    if shift := re.fullmatch(r"(\d+) << (\d+)", expression):
        return int(shift[1]) << int(shift[2])
    if re.fullmatch(r"\d+( \* \d+)*", expression):
        return math.prod(int(factor) for factor in expression.split("*"))
    return expression.strip("'\"").lower()


def check_names(
    reference: dict[str, Option], language: str, actual: bindings.Options
) -> Iterator[str]:
    listed = {name for option in reference.values() for name in option.names[language]}
    for name in sorted(actual.keys() - listed):
        yield f"{language} has {name}, which is not listed"
    for name in sorted(listed - actual.keys()):
        yield f"{language} does not have {name}"


def check_stated_default(option: Option, name: str, documentation: str) -> Iterator[str]:
    """A default is stated after "default:", or alone in parentheses, as in "(5 min)"."""
    expected = documented_value(option.default)
    # A comment's markers can be in the middle of a sentence.
    text = " ".join(re.sub(r"///?|\*", " ", documentation).split())
    stated = re.search(rf"(?i:default: ){QUANTITY}", text) or re.search(rf"\({QUANTITY}[),]", text)
    if stated and not isinstance(expected, str) and amount(stated) != expected:
        yield f"the default of {name} is {option.default}, but its documentation has {stated[0]!r}"
    elif stated and expected == "none":
        yield f"{name} has no default, but its documentation has {stated[0]!r}"


def check_defaults(reference: dict[str, Option], actual: list[tuple[str, str]]) -> Iterator[str]:
    for name, option in reference.items():
        expected = documented_value(option.default)
        expressions = [expression for field, expression in actual if field == name]
        if not expressions and not isinstance(expected, str):
            yield f"the default of {name} was not found in the code; update bindings.py"
        for expression in expressions:
            if evaluate(expression) != expected:
                yield f"the default of {name} is {option.default}, but the code has {expression}"


def check_language(
    reference: dict[str, Option], column: str, actual: bindings.Options
) -> Iterator[str]:
    yield from check_names(reference, column, actual)
    for option in reference.values():
        for name in option.names[column]:
            yield from check_stated_default(option, f"{column}'s {name}", actual.get(name, ""))


def differences() -> Iterator[str]:
    defaults = bindings.defaults_in_code()
    for heading, languages in bindings.options().items():
        reference = read_section(heading)
        found = list(check_defaults(reference, defaults[heading]))
        for language, actual in languages.items():
            found += check_language(reference, language, actual)
        yield from (f"{heading}: {difference}" for difference in found)
    attributes = bindings.listener_attributes()
    for difference in check_language(read_section("Consumer"), "Spring Boot", attributes):
        yield f"@RscListener: {difference}"


def main() -> None:
    found = list(differences())
    if found:
        sys.exit("\n  ".join([f"error: the clients differ from {PAGE}:", *found]))


if __name__ == "__main__":
    main()

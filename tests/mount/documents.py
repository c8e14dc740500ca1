"""Extracting the commands from pages of the manual."""

import re

from tests.mount.volume import ROOT


def blocks(document):
    """Return the commands under each heading that has some."""
    sections = (ROOT / document).read_text().split("\n## ")
    found = {text.partition("\n")[0]: re.findall(r"```(?:sh|console)\n(.*?)```", text, re.DOTALL) for text in sections}
    return {heading: "".join(texts) for heading, texts in found.items() if texts}


def replaced(text, replacements):
    for old, new in replacements.items():
        assert old in text
        text = text.replace(old, new)
    assert "example.com" not in text
    return text

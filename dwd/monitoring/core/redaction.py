"""Redaction for support bundles: always removes secrets and, on request, names, addresses and paths.

Free text is filtered by an allowlist: only numbers and words that occur in this program's source are kept, so
unexpected names are hidden too. Each hidden value gets a pseudonym that is consistent within a bundle (name-3,
address-1, /name-4/name-5), so related items can still be correlated. Pseudonyms are numbered in order of appearance, so
they cannot be reversed by guessing.
"""

import ipaddress
import re
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from typing import Final, TypeAlias

Json: TypeAlias = "bool | int | float | str | list[Json] | dict[str, Json] | None"

HIDDEN: Final = "[secret]"
SECRET_CHARACTERS_MIN: Final = 8  # a shorter secret would match too much ordinary text
# Response fields whose entire value is a name, an address or a path.
_NAMED: Final = frozenset(
    {
        *("path", "paths", "label", "name", "address", "addresses", "listen", "region", "zone", "rack", "domain"),
        *("data", "file", "log", "some", "mount_point", "source", "host", "user", "home", "ui", "metrics"),
        *("metrics_listen", "metrics_token_file", "brick_paths", "admin_group", "brick", "bricks", "differing_paths"),
        "trusted_proxy",
    }
)
# Fields whose entire value comes from the kernel or a software release.
_HARMLESS: Final = frozenset(
    {
        *("limits", "io", "pressure", "waits_in", "libraries", "kernel_numbers", "machine", "python", "file_system"),
        "system",
    }
)
_PATTERNS: Final = (
    r"-----BEGIN [A-Z ]*PRIVATE KEY-----[\s\S]*?(?:-----END [A-Z ]*PRIVATE KEY-----|\Z)",
    r"(?i:\bdw[jr][0-9]+\.[a-z2-7]+)",  # node and region join tokens (dwd.codec.join_token)
    r"(?i:\b(?:Bearer|Basic) +[^\s\"']+)",
    r"(?<=://)[^/\s@]+(?=@)",  # user and password in a URL
    r"(?<=/ui/#)[^\s\"']+",  # the login token of `dwd ui`
    r"(?<=\S\?)[\w.-]+=[^\s\"']+",  # a URL query string, where trace collectors take API keys
)
_NUMBER: Final = re.compile(
    r"[+-]?\d[\d.,:+\-TZ%/]*(?:(?:a|b|rc|post|dev)\d+|ns|us|ms|s|m|h|d|B|[KMGTP]iB|%)?|0x[0-9a-f]{1,4}"
)
_HEX: Final = re.compile(r"[0-9a-f]{8,}")
_RUN: Final = r"[^\s\"'`(),;=\[\]{}<>|]+"
_URL: Final = r"[a-z][a-z0-9+.-]*://[^\s\"'`(),;\[\]{}<>|]*(?:\[[0-9a-fA-F:]*\][^\s\"'`(),;\[\]{}<>|]*)?"
_IPV6: Final = r"\[[0-9a-fA-F:]+:[0-9a-fA-F:.]*\](?::\d+)?"
_ENDS: Final = ".:!?*"
_WORD: Final = re.compile(_RUN)


def words(source: str) -> Iterator[str]:
    """Yield the words of a source file, tokenized in the same way as text to be redacted."""
    for token in _WORD.findall(source):
        yield token.strip(_ENDS)


class Redactor:
    """A filter for sensitive text. Use one instance per bundle, so that pseudonyms are consistent."""

    def __init__(
        self, secrets: Iterable[str], *, vocabulary: Container[str] | None, directories: Mapping[str, str]
    ) -> None:
        """Create a redactor for one bundle.

        `vocabulary` holds the words to keep; with None, only secrets are removed. `directories` maps program
        directories to display names ("/usr/lib/python3.11" → "<python>"); paths below them contain no personal names
        and are kept.
        """
        known = sorted({secret for secret in secrets if len(secret) >= SECRET_CHARACTERS_MIN}, key=len, reverse=True)
        self._secrets: Final = re.compile("|".join([*map(re.escape, known), *_PATTERNS]))
        self._vocabulary: Final = vocabulary
        self._directories: Final = sorted(directories.items(), key=lambda item: -len(item[0]))
        self._names: dict[str, str] = {}
        self._count: dict[str, int] = {}
        self._known: set[str] = set()
        self._pattern = _pattern(())

    def learn(self, names: Iterable[str]) -> None:
        """Register names, addresses or paths to hide everywhere, even if they are in the vocabulary."""
        self._known.update(name for name in names if name.strip() and not name.isdigit())
        self._pattern = _pattern(self._known)

    def learn_from(self, value: Json) -> None:
        """Register the values of a response's name, address and path fields."""
        self.learn(_named(value, ""))

    def value(self, value: Json, *, named: bool = False) -> Json:
        """Redact a JSON value recursively. Keys are defined by this program and are kept."""
        if isinstance(value, str):
            return self.redact_name(value) if named else self.text(value)
        if isinstance(value, list):
            return [self.value(item, named=named) for item in value]
        if isinstance(value, dict):
            return {
                key: item if key in _HARMLESS else self.value(item, named=key in _NAMED) for key, item in value.items()
            }
        return value

    def redact_name(self, text: str) -> str:
        """Redact a string that is entirely a name, an address or a path."""
        text = self._secrets.sub(HIDDEN, text)
        if self._vocabulary is None or not text.strip():
            return text
        if ", " in text or "://" in text:  # a list in a setting, or a URL
            return self.text(text)
        return self._address(text) or self._path(text)

    def text(self, text: str) -> str:
        """Redact free text."""
        text = self._secrets.sub(HIDDEN, text)
        return text if self._vocabulary is None else self._pattern.sub(self._replacement, text)

    def _replacement(self, found: re.Match[str]) -> str:
        token = found[0]
        if found.lastgroup == "known":
            return self.redact_name(token)
        if found.lastgroup == "url":
            return self._url(token)
        bare = token.rstrip(_ENDS)
        if not bare:
            return token
        return self._token(bare) + token[len(bare) :]

    def _token(self, token: str) -> str:
        address = self._address(token)
        if address:
            return address
        if token.startswith("/") and len(token) > 1:
            return self._path(token)
        if _HEX.fullmatch(token) and not token.isdigit():
            return self._pseudonym("id", token)
        network, slash, bits = token.partition("/")
        if bits.isdigit() and (address := self._address(network)):
            return address + slash + bits
        if self._is_allowed(token):
            return token
        return self._path(token, self._is_allowed) if "/" in token else self._pseudonym("name", token)

    def _is_allowed(self, token: str) -> bool:
        bare = token.lstrip(_ENDS)
        kept = self._vocabulary is not None and (not bare or bare in self._vocabulary)
        return kept or _NUMBER.fullmatch(token) is not None

    def _path(self, path: str, is_allowed: Callable[[str], bool] = lambda _: False) -> str:
        """Redact a path by component, so that paths in one directory keep a common prefix."""
        for directory, placeholder in self._directories:
            if path.startswith(directory + "/"):
                return placeholder + path[len(directory) :]
        return "/".join(
            part if part in {"", ".", ".."} or is_allowed(part) else self._pseudonym("name", part)
            for part in path.split("/")
        )

    def _url(self, url: str) -> str:
        scheme, _, rest = url.partition("://")
        host, slash, path = rest.partition("/")
        shown = self._address(host) or self._pseudonym("address", host) if host else ""
        return f"{scheme}://{shown}{slash}{self._path(path, self._is_allowed)}"

    def _address(self, text: str) -> str:
        """Redact HOST or HOST:PORT if the host is an IP address or a known name; otherwise return ""."""
        bracketed = re.fullmatch(r"\[([^\]]+)\](:\d+)?", text)
        host, port = (bracketed[1], bracketed[2] or "") if bracketed else (text, "")
        if bracketed is None and text.count(":") == 1:
            host, _, number = text.partition(":")
            port = f":{number}" if number.isdigit() else ":"
            if port == ":":
                return ""
        try:
            ipaddress.ip_address(host)
        except ValueError:
            is_known = text in self._known and bool(port) and "/" not in host
            return self._pseudonym("address", host) + port if is_known else ""
        return self._pseudonym("address", host) + port

    def _pseudonym(self, kind: str, name: str) -> str:
        pseudonym = self._names.get(name)
        if pseudonym is None:
            self._count[kind] = self._count.get(kind, 0) + 1
            pseudonym = self._names[name] = f"{kind}-{self._count[kind]}"
        return pseudonym


def _pattern(known: Iterable[str]) -> re.Pattern[str]:
    """Return the tokenizer pattern: known names, longest first, and then words."""
    names = "|".join(map(re.escape, sorted(known, key=len, reverse=True)))
    known_group = rf"(?P<known>(?<!\w)(?:{names})(?!\w))|" if names else ""
    return re.compile(rf"{known_group}(?P<url>{_URL})|{_IPV6}|{_RUN}")


def _named(value: Json, key: str) -> Iterator[str]:
    if isinstance(value, list):
        for item in value:
            yield from _named(item, key)
    elif isinstance(value, dict):
        for name, item in value.items():
            yield from _named(item, name)
    elif isinstance(value, str) and key in _NAMED and "://" not in value:
        yield from value.split(", ")
        yield from value.split("/") if key == "domain" else value.rpartition(":")[:1]

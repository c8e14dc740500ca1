"""One trial of a decoder: it must return a value or raise a declared error, in bounded memory and time."""

import re
import time
import tracemalloc
import warnings
from pathlib import Path
from typing import Final

from tests.harness.time_limits import time_limit
from tests.properties.decoder import Decoder

CORPUS: Final = Path(__file__).parent / "corpus"
CPU_S_MAX: Final = 1.0
_TEST_CPU_S_MAX: Final = time_limit(CPU_S_MAX)
_BASE_MEMORY_BYTES: Final = 128 * 1024
_MEMORY_PER_INPUT_BYTE: Final = 120  # a list of small values needs an object for each
_STABLE_WORDS: Final = re.compile(
    r"[A-Za-z][a-z-]+(?= |$)"
)  # words of an error that are unlikely to depend on the input
_WORDS_MAX: Final = 5


class Misbehaved(AssertionError):
    """A decoder did something that no input may cause."""


def attempt(decoder: Decoder, raw: bytes, *, measured: bool, cpu_s_max: float = _TEST_CPU_S_MAX) -> str:
    """Decode an input and describe the outcome. Inputs that take the same path get the same description.

    Raises:
        Misbehaved: the decoder raised an undeclared error, or used too much time or memory.
    """
    if measured:
        tracemalloc.start()
    started = time.thread_time()
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # cryptography warns about inputs that a future release will reject
            outcome = f"value {type(decoder.decode(raw)).__name__}"
    except decoder.refuses as refusal:
        outcome = f"{type(refusal).__name__}: {' '.join(_STABLE_WORDS.findall(str(refusal)[:300])[:_WORDS_MAX])}"
    except Exception as error:
        raise Misbehaved(f"{decoder.name}: {type(error).__name__}: {error} for {describe_input(raw)}") from error
    finally:
        seconds = time.thread_time() - started
        peak = tracemalloc.get_traced_memory()[1] if measured else 0
        tracemalloc.stop()
    if seconds > cpu_s_max:
        raise Misbehaved(f"{decoder.name}: {seconds:.1f} s for {describe_input(raw)}")
    limit = _BASE_MEMORY_BYTES + decoder.extra_memory_bytes + _MEMORY_PER_INPUT_BYTE * len(raw)
    if peak > limit:
        raise Misbehaved(f"{decoder.name}: {peak} bytes of memory, of {limit}, for {describe_input(raw)}")
    return outcome


def describe_input(raw: bytes) -> str:
    """Return the length and the start of an input in hex, or all of it if it is short."""
    return f"{len(raw)} bytes {raw[:400].hex()}{'...' if len(raw) > 400 else ''}"


def corpus_of(decoder: Decoder) -> Path:
    """Return the decoder's corpus file, which has one input per line in hex."""
    return CORPUS / f"{re.sub(r'[^a-z0-9]+', '-', decoder.name.lower())}.txt"


def load_corpus(decoder: Decoder) -> list[bytes]:
    """Return the decoder's corpus: an input for each known outcome, and all that ever made it misbehave."""
    path = corpus_of(decoder)
    return [bytes.fromhex(line) for line in path.read_text(encoding="ascii").splitlines()] if path.exists() else []


def add_to_corpus(decoder: Decoder, raw: bytes) -> None:
    """Add an input to the decoder's corpus."""
    lines = sorted({entry.hex() for entry in (*load_corpus(decoder), raw)}, key=lambda line: (len(line), line))
    corpus_of(decoder).write_text("".join(f"{line}\n" for line in lines), encoding="ascii")

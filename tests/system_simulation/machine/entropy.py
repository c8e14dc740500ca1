"""Every source of randomness, including keys and the order of sets, as a function of the seed."""

import os
import random
import sys
from functools import partialmethod

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec

_IMMUTABLE = 1 << 8  # the flag of a type that is written in C
_RANDOM = random.Random(0)


def install() -> None:
    os.urandom = random._urandom = _RANDOM.randbytes
    ec.generate_private_key = lambda curve: ec.derive_private_key(_RANDOM.getrandbits(250) + 1, curve)
    for builder in (x509.CertificateBuilder, x509.CertificateSigningRequestBuilder):
        builder.sign = partialmethod(builder.sign, ecdsa_deterministic=True)


def fix_hashes(packages: tuple[str, ...]) -> None:
    """Give one hash to all objects that these packages compare by identity, so that no address orders a set."""
    classes, seen = [object], set()
    while classes:
        for found in type.__subclasses__(classes.pop()):
            if found not in seen:
                seen.add(found)
                classes.append(found)
                is_ours = str(found.__module__).partition(".")[0] in packages and not found.__flags__ & _IMMUTABLE
                if is_ours and found.__hash__ is object.__hash__:
                    found.__hash__ = _one_hash


def _one_hash(_: object) -> int:
    return 1


def seed(number: int) -> None:
    _RANDOM.seed(f"entropy {number}")
    random.seed(f"random {number}")
    sys.modules["trio._core._run"]._r.seed(number)

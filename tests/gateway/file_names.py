"""File names that are difficult to carry over HTTP."""

NAMES = [
    *(b"<img src=x onerror=alert(1)>", b"$(reboot); `id` | cat", b"*)(uid=*))(|(cn=*", b"]]><!ENTITY x 'y'>&amp;"),
    *(b"line\nbreak\r\x1b[31m\x7f", b"caf\xe9", b"\xff\xfe", "café \u202e".encode(), "cafe\u0301".encode(), b"-rf"),
    *(b"%2e%2e", b"...", b"a+b c", b"?op=stat#x", b"back\\slash", b" ", b"'\"; DROP TABLE", b"n" * 255),
]

"""One call of each operation of the bucket client."""

OPERATIONS = {
    "list": lambda bucket: list(bucket.list("p/")),
    "get": lambda bucket: bucket.get("p/a", 4096),
    "range": lambda bucket: bucket.get("p/a", 4, 2),
    "put": lambda bucket: bucket.put("p/a", b"x"),
    "create": lambda bucket: bucket.create("p/a", b"x"),
    "move": lambda bucket: bucket.move("p/a", "p/b"),
    "delete": lambda bucket: bucket.delete(["p/a", "p/b"]),
}

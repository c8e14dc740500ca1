"""The tables of the projection. Those whose names begin with an underscore are not documented.

A path is stored once per directory, so `files` and `directories` are views. Directories are numbered breadth-first from
ROOT_ID, so a parent's number is lower than its children's.

`segments` and `shards` are views too. A segment's sizes are stored as differences, because 0 takes no space, and each
of its bricks as one character. OFFSET keeps SQLite from merging these views into a join, which could then use no index.
"""

from typing import Final

from dwd.model.limits import SEGMENT_BYTES_MAX

ROOT_ID: Final = 1
INTEGER_MAX: Final = (1 << 63) - 1

SCHEMA: Final = f"""
CREATE TABLE _directories (
    id INTEGER PRIMARY KEY, parent INTEGER, inode INTEGER, depth INTEGER, uid INTEGER, gid INTEGER, protection TEXT,
    files INTEGER DEFAULT 0, directories INTEGER DEFAULT 0, size INTEGER DEFAULT 0, allocated INTEGER DEFAULT 0,
    entries INTEGER, name TEXT, path TEXT
);
CREATE TABLE _entries (
    parent INTEGER, name TEXT, extension TEXT, type TEXT, size INTEGER, allocated INTEGER, uid INTEGER, gid INTEGER,
    mode INTEGER, links INTEGER, inode INTEGER, atime INTEGER, mtime INTEGER, ctime INTEGER, protection TEXT
);
CREATE VIEW files AS
    SELECT CAST(iif(d.depth, d.path, '') || '/' || e.name AS TEXT) AS path, d.path AS directory, e.name, e.extension,
        e.type, e.size, e.allocated, e.uid, e.gid, e.mode, e.links, e.inode, e.atime, e.mtime, e.ctime, e.protection
    FROM _entries e CROSS JOIN _directories d ON d.id = e.parent;
CREATE VIEW directories AS
    SELECT d.path, p.path AS parent, d.name, d.depth, d.entries, d.files, d.directories, d.size, d.allocated,
        d.uid, d.gid, d.inode, d.protection
    FROM _directories d LEFT JOIN _directories p ON p.id = d.parent;
CREATE TABLE _segments (id INTEGER PRIMARY KEY, mode INTEGER, unused INTEGER, saved INTEGER, dead INTEGER, bricks TEXT);
CREATE TABLE _modes (id INTEGER PRIMARY KEY, protection TEXT, wanted TEXT);
CREATE TABLE _brick_codes (code INTEGER PRIMARY KEY, brick INTEGER);
CREATE TABLE _positions (position INTEGER PRIMARY KEY);
CREATE VIEW segments AS
    SELECT CAST(printf('%016x', s.id) AS TEXT) AS id, m.protection, m.wanted,
        CAST({SEGMENT_BYTES_MAX} - unused AS INTEGER) AS length,
        CAST({SEGMENT_BYTES_MAX} - unused - saved AS INTEGER) AS stored,
        CAST({SEGMENT_BYTES_MAX} - unused - dead AS INTEGER) AS live
    FROM _segments s CROSS JOIN _modes m ON m.id = s.mode LIMIT -1 OFFSET 0;
CREATE VIEW shards AS
    SELECT CAST(printf('%016x', s.id) AS TEXT) AS segment, p.position, b.brick
    FROM _segments s CROSS JOIN _positions p ON p.position < length(s.bricks)
    CROSS JOIN _brick_codes b ON b.code = unicode(substr(s.bricks, p.position + 1, 1)) LIMIT -1 OFFSET 0;
CREATE TABLE bricks (
    id INTEGER, node INTEGER, domain TEXT, weight REAL, standing TEXT, path TEXT, state TEXT, total INTEGER,
    free INTEGER
);
CREATE TABLE nodes (
    id INTEGER, name TEXT, address TEXT, region TEXT, zone TEXT, rack TEXT, standing TEXT, witness INTEGER,
    joined INTEGER
);
CREATE TABLE snapshots (id INTEGER, name TEXT, series TEXT, created INTEGER, expires INTEGER, inodes INTEGER);
CREATE TABLE backups (
    id TEXT, created INTEGER, target TEXT, inodes INTEGER, data_bytes INTEGER, sent_bytes INTEGER, signer TEXT
);
CREATE TABLE audit (
    seq INTEGER PRIMARY KEY, time INTEGER, kind TEXT, action TEXT, outcome TEXT, user TEXT, source TEXT, via TEXT,
    path TEXT, detail TEXT
);
"""  # noqa: S608 - a constant
TABLES: Final = ("files", "directories", "segments", "shards", "bricks", "nodes", "snapshots", "backups", "audit")
_INTERNAL: Final = ("_directories", "_entries", "_segments", "_modes", "_brick_codes", "_positions")
READABLE: Final = frozenset({*TABLES, *_INTERNAL, "sqlite_master", "sqlite_schema"})

# A directory, then its subdirectories from the largest.
USAGE_QUERY: Final = """
SELECT path, allocated, size, files, directories FROM directories WHERE path = ?1 OR parent = ?1
ORDER BY depth, allocated DESC, size DESC, files DESC, path LIMIT ?2
"""
